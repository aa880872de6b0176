"""The destination that a server shares with its twin, and the rules of retention."""

from collections.abc import Iterable
from pathlib import Path

from pyiscsi_target.backup.reading import open_backup_image
from pyiscsi_target.storage.base import StorageError
from tests.lifecycle.backups import Copy, expired
from tests.lifecycle.commands import Run
from tests.lifecycle.content import Content, content_of
from tests.lifecycle.images import Image
from tests.lifecycle.lab import View
from tests.lifecycle.processes import Violation, require
from tests.lifecycle.roads.disks import NOTHING_LOST, Site

JOB_KEEPS = 2
OWN_EXPIRE = "a job deletes its own old backups"
OTHERS_STAY = "a job deletes no backup from another state directory"


class Vault:
    def __init__(self) -> None:
        self.contents: dict[Path, dict[str, Content]] = {}
        self.makers: dict[Path, Site] = {}
        self._copies: dict[Path, dict[str, Copy]] = {}

    def copies_of(self, name: str, backups: Iterable[Path]) -> set[Content]:
        return {self.contents[path][name] for path in backups if name in self.contents[path]}

    async def check(self, site: Site, runs: Iterable[Run], view: View) -> None:
        """Check that exactly the right backups remain, with their data."""
        for path, backup in view.backups.items():
            try:
                images = backup.images.items()
                found = {name: await content_of(open_backup_image(image)) for name, image in images}
            except StorageError as error:
                raise Violation(NOTHING_LOST, error) from error
            if path not in self.contents:
                self.contents[path], self.makers[path] = found, site
                site.backups[path] = site.machine
                self._copies[path] = {
                    name: Copy(Image(set()), image.seed, (), 0, name, None)
                    for name, image in images
                }
            require(found == self.contents[path], NOTHING_LOST, path)
        gone = self.contents.keys() - view.backups.keys()
        for run in runs:
            if run.action == "delete-backup":
                gone.discard(Path(run.fields["folder"]))
            elif run.action == "run-backup-job" or "keep" in run.fields:
                gone -= self._check_retention(site, run, gone)
        require(not gone, NOTHING_LOST, gone)
        self.contents = {path: self.contents[path] for path in view.backups}

    def _check_retention(self, site: Site, run: Run, gone: set[Path]) -> set[Path]:
        """Returns the backups that a job was allowed to delete."""
        keep = run.fields.get("keep", JOB_KEEPS)
        require(gone <= site.backups.keys(), OTHERS_STAY, gone - site.backups.keys())
        copies = {path: self._copies[path] for path in self.contents}
        now = site.machine
        # A renamed host cannot be told from a clone, but every new container has another name.
        own = {
            path: copies[path]
            for path, then in site.backups.items()
            if path in copies
            and (then.name == now.name or (then.is_container and now.is_container))
        }
        has_twin = any(maker is not site for maker in self.makers.values())
        may_be_needed = any(
            disk.may_be_unreadable or (disk.parent and disk.parent.parent.parent in self.makers)
            for disk in site.disks.values()
        )
        if run.succeeded and not (has_twin or may_be_needed):
            require(expired(own, keep) <= gone, OWN_EXPIRE, expired(own, keep) - gone)
        return expired(copies, keep)
