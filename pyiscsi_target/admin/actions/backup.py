"""Backing up a whole server. `backup` writes the folders; `admin.backup_client` reads the disks."""

import logging
import os
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Annotated, Literal, Self

from pydantic import Field

from ...backup.folder import InUse, backups_in, one_at_a_time, remove_old
from ...backup.writing import write_backup
from ...config.model import Config
from ...config.values import format_size
from ...storage.schemes import is_volatile
from ...util.errors import ExpectedError
from ..backup_client import instant_of
from ..control import ControlError
from ..status.last_backups import note_backup
from .action import Action, Button, FormField, Text
from .context import ActionContext, Outcome, change


class BackUp(Action):
    """Back up all disks of CONFIG, with the config, the state and the passwords.

    Each backup is a new folder in FOLDER, with a raw image for each disk. All disks are copied as
    they are at one instant, and hosts go on working meanwhile. On XFS and btrfs, a backup takes
    space only for what has changed since the last one.

    `restore` makes a server of a backup.
    """

    command = "backup"
    summary = "Back up all disks, with the config and the state."
    button = Button("server", "Back up", "Back up all disks", "Back them up")

    action: Literal["backup"] = "backup"
    folder: Annotated[Text, FormField("Folder", choices="backup folder")]
    keep: Annotated[
        int | None,
        Field(ge=1, description="Keep so many backups, and remove older ones. Default: all."),
    ] = None

    def run(self, site: ActionContext) -> Outcome:
        config = site.load()
        if site.dry_run:
            return self._plan(config)
        if site.page_of is None:
            return self._back_up(site, config)
        # It may take hours. No browser waits so long.
        Thread(None, self._back_up_later, "backup", (site, config), daemon=True).start()
        text = f"a backup is being written to {self.folder}; the page says so if it fails"
        return Outcome((text,))

    def _plan(self, config: Config) -> Outcome:
        folder = Path(self.folder)
        disks = f"with these disks: {', '.join(_disks_of(config)) or 'none'}"
        changes = [change("added", f"a backup in {folder}", [disks])]
        if self.keep is not None and folder.is_dir():
            old = backups_in(folder)[self.keep - 1 :]  # one more comes
            changes += [change("removed", f"backup {one}") for one in old]
        return Outcome(changes=tuple(changes))

    def _back_up_later(self, site: ActionContext, config: Config) -> None:
        with suppress(ExpectedError):  # the server has noted it
            self._back_up(site, config)

    def _back_up(self, site: ActionContext, config: Config) -> Outcome:
        folder = Path(os.path.abspath(self.folder))
        try:
            with one_at_a_time(folder):
                outcome = self._write(site, config, folder)
        except InUse:
            raise
        except ExpectedError as error:
            note_backup(config, folder, str(error))
            raise
        note_backup(config, folder, "; ".join(outcome.errors) or None)
        return outcome

    def _write(self, site: ActionContext, config: Config, folder: Path) -> Outcome:
        disks, needs_server = _disks_of(config), site.page_of is not None
        with (
            site.progress("backing up") as tell,
            instant_of(config, site.file, disks, needs_server=needs_server) as instant,
        ):
            site.tell(logging.INFO, "the disks are copied as they are now; hosts can go on")
            new = write_backup(folder, site.file, config, instant, tell)
        how = f"{format_size(new.written_bytes)} written"
        if new.shares:
            how += ", the rest is shared with the last backup"
        elif new.last is not None:
            how += ", because this file system cannot share blocks with the last backup"
        lines = [f"{new.path}: {how}"]
        missing = [f"disk {name} is not in it: {why}" for name, why in instant.not_ready.items()]
        if self.keep is not None and not missing:  # an older one may have that disk
            lines += [f"{old}: removed" for old in remove_old(folder, self.keep)]
        return Outcome(tuple(lines), tuple(missing))

    def from_page(self, site: ActionContext) -> Self:
        allowed = site.load().server.backup_folder
        if allowed is None or Path(self.folder) != allowed:
            raise ControlError(
                f"{self.folder}: the page backs up only to the backup_folder of the config; for"
                " other folders, run `pyiscsi-target backup` on the host of the server"
            )
        return self


def _disks_of(config: Config) -> list[str]:
    """All but those whose content dies with the server anyway."""
    return [name for name, disk in config.disks.items() if not is_volatile(disk.path)]
