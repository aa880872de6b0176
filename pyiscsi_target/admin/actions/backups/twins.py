"""Tells this server's backups from those of a copy that runs on another machine.

Such a *twin* has the same disk identities, and may share a destination. Until both have written
there, it cannot be told from a server that has moved. Retention therefore never deletes a backup of
another machine. A server that finds one that is newer than its own last backup has a live twin,
and refuses the destination. All functions block.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname

from ....backup.destination import Backup
from ....backup.manifest import Manifest, Writer
from ....config.model import Config
from ....server.identity.clone_detection import this_machine
from ....server.local_addresses import in_container
from ....storage.base import StorageError, StorageFault
from ....storage.file.file_mark import file_mark
from ....util.remedy import Remedy
from ...jobs.backup_report import current_seeds, known_destinations


@dataclass(frozen=True, slots=True)
class Server:
    """What tells this server from a twin."""

    config: Config
    writer: Writer

    def is_foreign(self, manifest: Manifest) -> bool:
        """Return whether a backup was made on another machine, with another state directory."""
        if self.config.gateways:  # both are one server, whose state is in Ceph
            return False
        moves = self.config.server.moves
        is_other_host = manifest.host != gethostname()
        then, now = manifest.writer, self.writer
        if then is None:  # earlier releases recorded only the host name
            return is_other_host and not (moves or in_container())
        if then.machine and now.machine and then.machine != now.machine and not moves:
            return True
        # A new container or a failover has another host name, but the very same state directory.
        return is_other_host and (now.state is None or then.state != now.state)


def this_server(config: Config) -> Server:
    writer = Writer(machine=[*this_machine()], state=file_mark(config.server.state_dir))
    return Server(config, writer)


def twin_backup(config: Config, destination: Path, backups: Sequence[Backup]) -> Manifest | None:
    """Return the manifest of a backup that a twin has made since this server's last one."""
    known = known_destinations(config).get(destination)
    if known is None or known.written_s is None:
        return None
    server, seeds = this_server(config), {*current_seeds(config).values()}
    for backup in backups:
        manifest = backup.manifest
        if manifest is None or manifest.time_s <= known.written_s:
            continue
        has_same_disks = not seeds.isdisjoint(backup.seeds.values())
        if has_same_disks and server.is_foreign(manifest):
            return manifest
    return None


def require_no_twin(
    config: Config, file: Path, destination: Path, backups: Sequence[Backup]
) -> None:
    """Raise StorageError if a twin backs up to the destination."""
    if (manifest := twin_backup(config, destination, backups)) is None:
        return
    arguments = {"folder": str(destination)}
    forget = Remedy("Forget destination", "forget-destination", arguments, str(file.absolute()))
    raise StorageError(
        StorageFault.INVALID,
        f"{destination}: a copy of this server on {manifest.host} also backs up there, so use"
        f" another directory; or if that copy no longer runs, run: {forget}",
    ).with_remedy(forget)


def foreign_backups(config: Config, backups: Sequence[Backup]) -> dict[Path, str]:
    """Return the backups of other machines, each with the reason why retention keeps it."""
    server = this_server(config)
    return {
        backup.path: f"it was made on another machine, {backup.manifest.host}; if that server no"
        " longer needs it, delete it yourself"
        for backup in backups
        if backup.manifest is not None and server.is_foreign(backup.manifest)
    }
