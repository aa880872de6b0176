"""Predicts which blocked hosts could write again after `reservations --purge`.

Any message that suggests a purge must name those hosts. A purge releases the reservations of the
registrations that it removes. The server cannot tell a fenced host from one that has never
registered, so every connected host that cannot write counts.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable

from ..scsi.logical_unit import LogicalUnit
from ..scsi.reservations import Access, State, purge
from ..scsi.transport_ids import device_name


def blocked_hosts(unit: LogicalUnit, state: State) -> set[str]:
    """Return the connected hosts that cannot write through any of their sessions under `state`."""
    writers = {
        nexus.initiator_name
        for nexus in unit.attentions.nexuses
        if not (nexus.is_validator or state.conflicts(nexus.key, Access.WRITES))
    }
    return unit.hosts - writers


def purge_releases(state: State, initiator: str) -> bool:
    """Return whether the purge of an initiator or an initiator port releases the reservation."""
    return state.reservation is not None and purge(state, initiator).state.reservation is None


def unfenced_by_purge(units: Iterable[LogicalUnit]) -> defaultdict[str, set[str]]:
    """Map each initiator and initiator port to the blocked hosts that its purge would let write.

    A purge covers all disks. All possible purges are evaluated in one pass, because every disk may
    have an alert that needs the result.
    """
    unfenced: defaultdict[str, set[str]] = defaultdict(set)
    for unit in units:
        state = unit.reservations
        holder = next(filter(state.is_holder, state.registrations), None)
        if holder is None:
            continue
        port, _ = holder  # any holder will do, because a release removes every holder
        for name in (port, device_name(port)):
            if purge_releases(state, name):
                unfenced[name] |= blocked_hosts(unit, state)
    return unfenced


def advice_without_purge(unfenced: Collection[str]) -> str:
    """Return how to recover from a stale registration whose purge would let these hosts write."""
    return (
        "On that host, register again, and preempt the old key if it still cannot write. As a last"
        f" resort, power off {' and '.join(sorted(unfenced))}, which `reservations --purge` would"
        " let write. The alert then shows that command."
    )
