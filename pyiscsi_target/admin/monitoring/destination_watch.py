"""Reads the backup destinations for signs of a lost state directory, or of a drive's return."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...backup.destination import backups_in
from ...backup.lost_identities import LostIdentity, lost_identities, unconfirmed_disks
from ...config.model import Config
from ...state.store import StateError, StateStore
from ...storage.base import StorageError
from ...util.remedy import Remedy
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..control import Json
from ..control.dispatcher import Handler
from ..control.requests import Request
from .last_backups import LastBackups, destinations_of
from .problem import Problem

RETURN_CHECK_S = 60.0  # only while a destination is on an unexpected drive


class DestinationWatch:
    """Checks after the start and after changes, so that idle backup drives can stay asleep."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self._lost: dict[str, LostIdentity] = {}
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
            return RETURN_CHECK_S if is_changed else None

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
        with suppress(StateError):  # a damaged state has its own alerts
            disks = unconfirmed_disks(config, store)
            if self._lost or (disks, folders) != self._checked:
                self._lost = lost_identities(config, store, folders, disks)
                self._checked = disks, folders

    def problems(self, config_file: str) -> Iterator[Problem]:
        """Yield an alert for each disk whose identity was lost."""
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
