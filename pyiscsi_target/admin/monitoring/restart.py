"""Describes the effects of stopping or rebooting the server, for `stop --dry-run` and `status`."""

from collections.abc import Iterable, Iterator, Sequence

from ...storage.schemes import is_volatile
from ..control.schema import DiskReport, GatewayReport, RestartReport
from .alerts.alert import Alert

# With these alerts, data that initiators are using would not be available after a restart.
_LOST_BY_STOP = ("disk_file_lost", "image_harmed")


def if_stopped(
    hosts: Iterable[str],
    disks: Sequence[DiskReport],
    gateways: Sequence[GatewayReport],
    alerts: Sequence[Alert],
) -> RestartReport:
    """Return the effects of a stop, given the connected initiators and all current alerts."""
    lines = [*_hosts(sorted(hosts), disks, gateways), *_reservations(disks), *_memory(disks)]
    lines += [
        f"{alert.text} A stop will wait for it." for alert in alerts if alert.kind == "disk_hangs"
    ]
    return {
        "lines": lines,
        "harmful": [_with_rescue(alert) for alert in alerts if alert.kind in _LOST_BY_STOP],
        "only_copies": [_with_rescue(alert) for alert in alerts if alert.is_only_copy],
    }


def _with_rescue(alert: Alert) -> str:
    return f"{alert.text} {alert.remedy} {alert.command or ''}".rstrip()


def _hosts(
    hosts: Sequence[str], disks: Sequence[DiskReport], gateways: Sequence[GatewayReport]
) -> Iterator[str]:
    if not hosts:
        yield "No initiators are connected."
        return
    reserved = {host: ", ".join(_reserved_by(host, disks)) for host in hosts}
    named = [f"{host} (has reserved {of})" if of else host for host, of in reserved.items()]
    many = "1 initiator is" if len(hosts) == 1 else f"{len(hosts)} initiators are"
    yield f"{many} connected: {', '.join(named)}."
    if any(gateway["state"] == "standby" for gateway in gateways):
        yield "If this gateway stops, the other one will take over."
    else:
        yield (
            "If the server stops, initiators will wait before they fail I/O: by default, 2 minutes"
            " on Linux and 1 minute on Windows."
        )


def _reserved_by(host: str, disks: Sequence[DiskReport]) -> list[str]:
    return [
        f'"{disk["name"]}"'
        for disk in disks
        if (disk["reservations"]["reserved_by"] or "").partition(",")[0] == host
        or any(
            registration["initiator"] == host and registration["holder"]
            for registration in disk["reservations"]["registrations"]
        )
    ]


def _reservations(disks: Sequence[DiskReport]) -> Iterator[str]:
    """Describe the reservations that would not survive."""
    old = [f'"{disk["name"]}"' for disk in disks if disk["reservations"]["reserved_by"]]
    if old:
        yield (
            f"The reservations on {', '.join(old)} will be released when the server stops, because"
            " they are not persistent (SCSI-2 RESERVE)."
        )


def _memory(disks: Sequence[DiskReport]) -> Iterator[str]:
    volatile = [f'"{disk["name"]}"' for disk in disks if is_volatile(disk["path"])]
    if volatile:
        yield f"The data on {', '.join(volatile)} will be lost, because it is held in memory."
