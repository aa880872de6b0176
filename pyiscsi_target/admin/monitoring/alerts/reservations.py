"""Alerts about registrations and reservations that keep a node from writing."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from ....client.initiator import VALIDATOR_ISID
from ....disks.disk import ServedDisk
from ....scsi.logical_unit import LogicalUnit
from ....scsi.reservations import Access
from ....scsi.transport_ids import device_name
from ....server.access.acl import ConfiguredTargets
from ....server.running_config import RunningConfig
from ....server.stale_registrations import left_registrations, why_left
from ....server.unfencing import advice_without_purge, unfenced_by_purge
from ....util.remedy import Remedy
from .alert import Alert

# The `extent` of an alert whose reservation blocks hosts. It exceeds any count of hosts, so that a
# warning that becomes critical is reported again.
_BLOCKING = 1 << 16


class ReservationAlerts:
    """Detects the alerts about reservations. `config_file` appears in suggested commands.

    They must pass through `with_safe_purges` before they are shown.
    """

    def __init__(self, running: RunningConfig, config_file: str) -> None:
        self._running = running
        self._config_file = config_file

    def of(self, disk: ServedDisk) -> Iterator[Alert]:
        """Yield the alerts of one disk, the most severe first."""
        yield from self._left_registrations(disk)
        yield from self._absent_holder(disk)

    def _left_registrations(self, disk: ServedDisk) -> Iterator[Alert]:
        for port in left_registrations(disk.unit, self._running.validations):
            initiator: str | None = device_name(port)
            text = (
                f"{initiator} reconnected {why_left(disk.unit, port)}, and its stale registration"
                f' prevents it from writing to disk "{disk.name}".'
            )
            if _has_validator_isid(port):
                text = _left_by_validator(disk, "registration")
                initiator = None
            yield Alert(
                "registration_left",
                text,
                "Remove the stale registration:",
                _purge(port, self._config_file),
                disk=disk.name,
                initiator=initiator,
                port=port,
            )

    def _absent_holder(self, disk: ServedDisk) -> Iterator[Alert]:
        """Yield an alert if the reservation holder is disconnected or no longer allowed."""
        unit, state = disk.unit, disk.unit.reservations
        # No initiator is blocked if the disk is not reserved, or not mapped to any target.
        if state.reservation is None or not unit.target_ports:
            return
        if self._running.validations.has_reserved(unit):
            return
        ports = sorted(key[0] for key in state.registrations if state.is_holder(key))
        holders = {device_name(port) for port in ports}
        removed = held_by_denied(holders, disk.name, self._running.targets, self._config_file)
        if removed is not None:
            if not (unit.monitor.is_off or _blocks_a_host(unit)):
                # The `cause` keeps `summary` from merging this alert with critical ones.
                yield replace(removed, is_harmless=True, cause="harmless")
            else:
                yield replace(removed, extent=_BLOCKING)
            return
        if not holders or holders & unit.hosts or disk.name in self._running.offline:
            return
        holder = device_name(ports[0])
        # A validator never reconnects to release its reservation, so report the reservation even if
        # the cluster is merely off.
        if _has_validator_isid(ports[0]):
            yield Alert(
                "holder_gone",
                _left_by_validator(disk, "reservation"),
                "Remove it:",
                _purge(ports[0], self._config_file),
                disk=disk.name,
                port=ports[0],
            )
        elif _blocks_a_host(unit):
            yield Alert(
                "holder_gone",
                f'{holder} holds the reservation on disk "{disk.name}", but is not connected.'
                " Other nodes may be unable to write.",
                "Start that node, or let the cluster fail over. If the node will not return, remove"
                " its registrations from all disks:",
                _purge(holder, self._config_file),
                disk=disk.name,
                initiator=holder,
                extent=_BLOCKING,
            )
        elif not unit.monitor.is_off:
            # Offer no purge, which would release the reservation and let fenced nodes write.
            yield Alert(
                "holder_gone",
                f'{holder} holds the reservation on disk "{disk.name}", but is not connected. All'
                " connected nodes can still write.",
                "If that node will not return, let the cluster fence it, so that another node"
                " takes over the reservation.",
                disk=disk.name,
                initiator=holder,
                is_harmless=True,
            )


def with_safe_purges(alerts: list[Alert], units: Iterable[LogicalUnit]) -> Iterator[Alert]:
    """Yield the alerts, adding to each offer of a purge the hosts that it would unfence."""
    unfenced = None
    for alert in alerts:
        if not isinstance(alert.command, Remedy) or alert.command.action != "free":
            yield alert
            continue
        if unfenced is None:
            unfenced = unfenced_by_purge(units)
        # An alert about a validator's leftover has no `initiator`, so the host whose name the
        # validator has borrowed also counts as unfenced.
        hosts = unfenced[alert.command.arguments["initiator"]] - {alert.initiator}
        # If another host would be unfenced, report the alert again so that it names that host.
        extent = alert.extent + len(hosts)
        if hosts and alert.kind == "registration_left" and alert.initiator is not None:
            yield replace(alert, remedy=advice_without_purge(hosts), command=None, extent=extent)
        else:
            yield replace(alert, remedy=with_unfenced(alert.remedy, hosts), extent=extent)


def with_unfenced(advice: str, hosts: Collection[str]) -> str:
    """Return `advice` for a purge, with a warning about the hosts that it would let write."""
    if not hosts:
        return advice
    return (
        f"{advice.removesuffix(':')}. This lets {' and '.join(sorted(hosts))} write, so first power"
        " off any host that was fenced:"
    )


def _blocks_a_host(unit: LogicalUnit) -> bool:
    """Return whether the reservation keeps a responsive host from writing on some path."""
    hosts = [nexus for nexus in unit.attentions.nexuses if nexus.is_live_host]
    return any(unit.reservations.conflicts(nexus.key, Access.WRITES) for nexus in hosts)


def _has_validator_isid(port: str) -> bool:
    """Return whether an initiator port has the validator's ISID.

    Any initiator can use that ISID, so the result must never suppress an alert.
    """
    return f",i,0x{VALIDATOR_ISID.hex()}" in port


def _left_by_validator(disk: ServedDisk, what: str) -> str:
    return (
        f'An unfinished validation has left a {what} on disk "{disk.name}". Nodes may be unable to'
        " write."
    )


def _purge(initiator: str, config_file: str) -> Remedy:
    return Remedy("Remove registrations", "free", {"initiator": initiator}, config_file)


def held_by_denied(
    holders: Collection[str], disk: str, targets: ConfiguredTargets, config_file: str
) -> Alert | None:
    """Return an alert if none of the reservation holders is allowed to use the disk any more."""
    if not holders or any(targets.may_use(holder, disk) for holder in holders):
        return None
    holder = min(holders)
    return Alert(
        "holder_removed",
        f'{holder} is no longer allowed to use disk "{disk}", but still holds its reservation.'
        " Other nodes may be unable to write.",
        "Remove its registrations from all disks:",
        _purge(holder, config_file),
        disk=disk,
        initiator=holder,
    )
