"""Finds registrations that an initiator has left behind.

A registration belongs to an initiator port: the name of the initiator and the ISID of its session.
If the initiator comes back with another ISID, it counts as another port. Its old registration
stays, and can keep it from writing.
"""

import logging
import shlex

from ..log import log_event
from ..scsi.logical_unit import LogicalUnit
from ..scsi.reservations import Access
from ..scsi.task import Nexus
from ..scsi.transport_ids import device_name

_log = logging.getLogger(__name__)


def left_registrations(unit: LogicalUnit) -> list[str]:
    """The initiator ports without a session whose initiator is back and may not write."""
    if unit.unrestricted is None:
        return []
    nexuses = unit.attentions.nexuses
    connected = {nexus.key for nexus in nexuses}
    shut_out = {
        device_name(nexus.initiator_port_name)
        for nexus in nexuses
        if unit.reservations.conflicts(nexus.key, Access.WRITES)
    }
    left = unit.reservations.registrations.keys() - connected
    return sorted({port for port, _ in left if device_name(port) in shut_out})


def warn_of_left_registrations(nexus: Nexus) -> None:
    """Log those of one initiator. `nexus`: its session, which has just begun or ended."""
    initiator = device_name(nexus.initiator_port_name)
    for unit in set(nexus.luns.values()):
        for port in left_registrations(unit):
            if device_name(port) == initiator:
                log_event(
                    _log,
                    logging.WARNING,
                    "registration_left",
                    disk=unit.name,
                    port=port,
                    hint="the initiator has come back with another ISID, and its old registration"
                    " keeps it from writing. If it does not solve that itself, remove it:"
                    f" pyiscsi-target reservations CONFIG --purge {shlex.quote(port)}",
                )
