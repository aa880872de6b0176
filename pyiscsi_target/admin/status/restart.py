"""What happens if the server stops, or its machine restarts: for `stop --dry-run` and `status`."""

from collections.abc import Iterable, Iterator, Sequence

from ...storage.schemes import is_volatile
from ..schema import DiskReport, GatewayReport, RestartReport
from .problem import Problem

# What a new start would not find any more. Hosts still use it.
_LOST_BY_STOP = ("disk_file_lost", "image_harmed")


def if_stopped(
    hosts: Iterable[str],
    disks: Sequence[DiskReport],
    gateways: Sequence[GatewayReport],
    problems: Iterable[Problem],
) -> RestartReport:
    """`hosts`: those that are connected. `problems`: all that there are."""
    return {
        "lines": [*_hosts(sorted(hosts), disks, gateways), *_reservations(disks), *_memory(disks)],
        "harmful": [f"{one.text} {one.remedy}" for one in problems if one.kind in _LOST_BY_STOP],
    }


def _hosts(
    hosts: Sequence[str], disks: Sequence[DiskReport], gateways: Sequence[GatewayReport]
) -> Iterator[str]:
    if not hosts:
        yield "Nobody is connected."
        return
    reserved = {host: ", ".join(_reserved_by(host, disks)) for host in hosts}
    named = [f"{host} (has reserved {of})" if of else host for host, of in reserved.items()]
    many = "1 host is" if len(hosts) == 1 else f"{len(hosts)} hosts are"
    yield f"{many} connected: {', '.join(named)}."
    if any(one["state"] == "standby" for one in gateways):
        yield "If this gateway stops, the other one takes over."
    else:
        yield (
            "While the server is stopped, hosts wait: Linux for 2 minutes and Windows for 1 minute,"
            " unless they are set otherwise. Then their programs get errors."
        )


def _reserved_by(host: str, disks: Sequence[DiskReport]) -> list[str]:
    return [
        disk["name"]
        for disk in disks
        if (disk["reservations"]["reserved_by"] or "").partition(",")[0] == host
        or any(
            one["initiator"] == host and one["holder"]
            for one in disk["reservations"]["registrations"]
        )
    ]


def _reservations(disks: Sequence[DiskReport]) -> Iterator[str]:
    """Those that hosts do not find again."""
    old = [disk["name"] for disk in disks if disk["reservations"]["reserved_by"]]
    if old:
        yield (
            f"The reservations of {', '.join(old)} end when the server stops, because their hosts"
            " have made them in the old way (RESERVE)."
        )
    lost = [
        disk["name"]
        for disk in disks
        if disk["reservations"]["registrations"] and not disk["reservations"]["aptpl"]
    ]
    if lost:
        yield (
            f"The reservations of {', '.join(lost)} survive a restart of the server, but not of its"
            " machine: their hosts did not ask for that (APTPL). A cluster makes them again."
        )


def _memory(disks: Sequence[DiskReport]) -> Iterator[str]:
    volatile = [disk["name"] for disk in disks if is_volatile(disk["path"])]
    if volatile:
        yield f"The data of {', '.join(volatile)} is lost, because it is in memory."
