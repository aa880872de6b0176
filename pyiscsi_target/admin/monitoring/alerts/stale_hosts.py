"""Alerts about connected hosts that cannot write because they are stale (`scsi.stale_hosts`)."""

from collections.abc import Iterator

from ....disks.hosts.record import HostRecord
from ....scsi.stale_hosts import Cause
from ....util.remedy import Remedy
from .alert import TRANSIENT_S, Alert

KINDS = ("writes_lost", "host_stale")

_CAUSES = {
    Cause.WRITES_LOST: "a power failure or a drive failure may have lost its recent writes",
    Cause.CONTENT_REPLACED: "the disk was restored or replaced since the host last started",
    Cause.OTHER_DISK: "it last saw another disk at that LUN",
}
_RESTART = (
    "Restart the host, or unmount its disks and log out of all paths before logging in again. Then"
    " check its file systems. On Windows, choose Restart, not Shut down. If a hypervisor connects"
    " for it, stop and start the virtual machine."
)
_RESUMED = (
    "If it has resumed from a checkpoint that belongs to a restored snapshot, do this instead:"
    " stop all nodes, repeat the restore with --with-reservations (in the web UI, turn on"
    ' "The nodes will resume from checkpoints"), and resume them again.'
)
_ALLOW = "Only if the host has nothing cached from the disk, you can let it write instead:"
_OLDER_SESSION = (
    "Its last login was not a fresh start, because an older session from {} still responded. If"
    " that is another machine with the same initiator name, shut it down first. "
)


def find(hosts: HostRecord, config_file: str) -> Iterator[Alert]:
    """Yield an alert for each refused host, and for an idle one that may have lost writes."""
    for unit, host in hosts.connected_stale():
        cause, was_refused = unit.stale_hosts.causes[host], host in unit.stale_hosts.refused
        if was_refused or cause is Cause.WRITES_LOST:
            cure = f"{_RESTART} {_RESUMED}" if cause is Cause.CONTENT_REPLACED else _RESTART
            if (address := unit.stale_hosts.older_addresses.get(host)) is not None:
                cure = _OLDER_SESSION.format(address) + cure
            yield Alert(
                "writes_lost" if cause is Cause.WRITES_LOST else "host_stale",
                f'{host} cannot write to disk "{unit.name}", because {_CAUSES[cause]}.',
                f"{cure} {_ALLOW}",
                Remedy("Allow writes", "clear-lost-writes", {"initiator": host}, config_file),
                disk=unit.name,
                initiator=host,
                cause=cause,
                settles_s=0.0 if was_refused else TRANSIENT_S,  # the host may be booting
            )
