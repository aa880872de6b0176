"""Reads the backup destinations for a lost state directory, denied access, or a drive's return."""

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...backup.destination import Backup, backups_in, directories_in
from ...backup.lost_identities import LostIdentity, lost_identities, unconfirmed_disks
from ...config.model import Config
from ...state.store import StateError, StateStore
from ...storage.base import StorageError
from ...util import shell
from ...util.os_errors import VOLUME
from ...util.remedy import Remedy
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..control import Json
from ..control.dispatcher import Handler
from ..control.requests import Request
from .last_backups import LastBackups, destinations_of
from .problem import Problem

RETURN_CHECK_S = 60.0  # only while a destination is on an unexpected drive
ACCESS_CHECK_S = 5.0  # only while access to a destination is denied

_SYSTEM_DIRECTORIES = ("lost+found", "System Volume Information")


class DestinationWatch:
    """Checks after the start and after changes, so that idle backup drives can stay asleep."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self._lost: dict[str, LostIdentity] = {}
        self._denied: dict[Path, str] = {}  # the errors, by destination
        self._checked: object = None  # what `_lost` was computed from
        self._wake = asyncio.Event()

    def after(self, handler: Handler) -> Handler:
        """Return a handler that also triggers a check."""

        async def handle(request: Request) -> Json:
            response = await handler(request)
            self._wake.set()
            return response

        return handle

    async def run(self, store: StateStore, backups: LastBackups) -> None:
        """Check until cancelled."""

        def pause_s() -> float | None:
            is_changed = any(one.is_changed for one in backups.results.values())
            return ACCESS_CHECK_S if self._denied else RETURN_CHECK_S if is_changed else None

        check = partial(run_in_thread, partial(self._check, store, backups))
        await periodically(check, pause_s, immediately=True, wake=self._wake)

    def _check(self, store: StateStore, backups: LastBackups) -> None:
        for folder, known in backups.results.items():
            with suppress(StorageError, StateError):
                for newest in backups_in(Path(folder))[:1] if known.is_changed else ():
                    if newest.manifest and known.expects(found := newest.manifest.destination):
                        backups.update({"folder": folder, "id": found}, time.time())
        config = self._config()
        folders = {path: one.id for path, one in destinations_of(config, backups.results).items()}
        denied = {path: why for path in _folders_to_read(config) if (why := _why_denied(path))}
        if denied != self._denied:
            self._denied, self._checked = denied, None
        with suppress(StateError):  # a damaged state has its own alerts
            disks = unconfirmed_disks(config, store)
            if self._lost or (disks, folders) != self._checked:
                self._lost = lost_identities(config, store, folders, disks)
                self._checked = disks, folders

    def problems(self, config_file: str) -> Iterator[Problem]:
        """Yield an alert for each unreadable destination, and each disk whose identity was lost."""
        for folder, why in self._denied.items():
            yield Problem(
                "backup_denied",
                f"The backups in {folder} cannot be read: {why.removesuffix('.')}.",
                "Give the server's user access to that directory and everything in it.",
                _chown(folder),
                cause=str(folder),
            )
        for name, lost in self._lost.items():
            yield Problem(
                "identity_lost",
                f'Disk "{name}" has a different serial number and WWN than in the backup'
                f" {lost.backup}, so initiators no longer recognize it. The state directory was"
                " probably lost.",
                "Restore the former identity, which does not change the data. If this server is a"
                " copy, or the initiators already use the new identity, keep the current"
                " one instead.",
                Remedy("Restore identity", "restore-identity", {}, config_file),
                others=[
                    Remedy(
                        "Keep current identity",
                        "restore-identity",
                        {"keep_current": True},
                        config_file,
                    )
                ],
                disk=name,
            )


def _folders_to_read(config: Config) -> Iterator[Path]:
    """Yield the destinations in the config, and those that an empty server may be restored from."""
    root = config.server.backup_folder
    yield from (job.destination for job in config.backup_jobs.values())
    yield from [root] if root else []
    with suppress(OSError):
        for one in root.iterdir() if root and not config.disks else ():
            if one.name[0].isalpha() and one.name not in _SYSTEM_DIRECTORIES:
                yield one


def _why_denied(folder: Path) -> str | None:
    """Return the error if the server may not read a destination or its newest backup."""
    try:
        newest = directories_in(folder)[:1]
    except StorageError as error:
        return str(error) if isinstance(error.__cause__, PermissionError) else None
    return next((Backup.load(path).why_denied() for path in newest), None)


def _chown(folder: Path) -> str | None:
    """Return the command that gives a directory to the server, unless that is in a container."""
    if sys.platform == "win32" or VOLUME in os.environ:
        return None
    return shell.join(["sudo", "chown", "-R", f"{os.getuid()}:{os.getgid()}", str(folder)])
