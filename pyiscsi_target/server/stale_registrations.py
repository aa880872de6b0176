"""Detects stale registrations, which an initiator leaves behind when it becomes another nexus.

A registration belongs to an initiator port, which is an initiator name plus an ISID, and to a
target port, which is a target plus a portal. If an initiator reconnects with a different ISID or
through a different portal, its old registration remains, and can prevent it from writing.
"""

import logging

from ..log import log_event, never_raises
from ..scsi.logical_unit import LogicalUnit, MappedNexus
from ..scsi.reservations import Access
from ..scsi.transport_ids import device_name
from ..util.own_command import own_command
from .running_config import RunningConfig
from .unfencing import advice_without_purge, blocked_hosts, unfenced_by_purge
from .validations import Validations

_log = logging.getLogger(__name__)


def left_registrations(unit: LogicalUnit, validations: Validations) -> list[str]:
    """Return the initiator ports that have a stale registration on this disk.

    A registration is stale if its nexus is not connected, while its initiator is connected through
    other nexuses and cannot write.
    """
    if unit.unrestricted is None:
        return []
    connected = {nexus.key for nexus in unit.attentions.nexuses}
    shut_out = blocked_hosts(unit, unit.reservations)
    left = unit.reservations.registrations.keys() - connected
    ports = {port for port, _ in left if device_name(port) in shut_out}
    # A validation leaves registrations behind deliberately, and removes them again.
    return sorted(port for port in ports if not validations.is_using(port))


def why_left(unit: LogicalUnit, port: str) -> str:
    """Return words that say how the initiator of a stale registration has reconnected."""
    for nexus in unit.attentions.nexuses:
        is_shut_out = unit.reservations.conflicts(nexus.key, Access.WRITES)
        if is_shut_out and nexus.initiator_port_name == port:
            return "through a different target port, for example after a change of the portals"
    return "with a different ISID"


@never_raises
def warn_of_stale_registrations(nexus: MappedNexus, running: RunningConfig) -> None:
    """Log the stale registrations of an initiator whose session has just started or ended."""
    initiator = device_name(nexus.initiator_port_name)
    stale = [
        (unit, port)
        for unit in set(nexus.luns.values())
        for port in left_registrations(unit, running.validations)
        if device_name(port) == initiator
    ]
    if not stale:
        return
    unfenced = unfenced_by_purge(running.units.values())
    for unit, port in stale:
        purge = own_command("reservations", running.config.source.argument, "--purge", port)
        # A fenced host may reconnect before the operator reads this advice.
        advice = f"If it does not recover, and no fenced host is running, run: {purge}"
        if others := unfenced[port] - {initiator}:
            advice = advice_without_purge(others)
        log_event(
            _log,
            logging.WARNING,
            "registration_left",
            disk=unit.name,
            port=port,
            hint=f"the initiator reconnected {why_left(unit, port)}, and its stale registration"
            f" prevents it from writing. {advice}",
        )
