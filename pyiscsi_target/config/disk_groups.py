"""Finds the disks that must stay at one point in time, because an initiator sees them together."""

from collections.abc import Collection, Iterable

from .model import Config


def disk_groups(config: Config) -> list[set[str]]:
    """Return the writable disks of each LUN map that is in use."""
    maps = []
    for target in config.targets.values():
        maps += [target.luns_of(rule) for rule in target.initiators] or [target.luns]
    writable = {name for name, disk in config.disks.items() if disk.is_in_target_snapshots}
    return [writable.intersection(luns.values()) for luns in maps]


def companions(groups: Iterable[set[str]], disks: Collection[str]) -> list[str]:
    """Return the other disks that share a group with `disks`, or in turn with one of those."""
    found = {*disks}
    remaining = [*groups]
    while touching := [group for group in remaining if not group.isdisjoint(found)]:
        remaining = [group for group in remaining if group.isdisjoint(found)]
        found.update(*touching)
    return sorted(found.difference(disks))
