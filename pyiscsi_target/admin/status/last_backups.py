"""What became of the last backups, so that somebody hears of one that failed or did not run."""

import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime
from functools import partial
from itertools import pairwise
from pathlib import Path

from ...config.model import Config
from ...state.store import Document, StateError, StateStore
from ...util.threads import run_in_thread
from ..command_line import command_line
from ..control import ControlError, Json, NotRunning, ask
from .problem import Problem

_DOCUMENT = "backups"
_KEPT = 8  # times
_DAY_S = 86400.0


class LastBackups:
    """The times of the last good backups, and why the very last one failed, if it did."""

    def __init__(self, store: StateStore) -> None:
        """Blocking."""
        self._store = store
        self._known: Document = {"times_s": []}
        with suppress(StateError):  # what is damaged here harms no disk
            self._known = store.load(_DOCUMENT) or self._known

    def note(self, folder: str, error: str | None, now_s: float) -> None:
        """A backup to `folder` has ended. Blocking. Raises StateError."""
        times_s = self._known["times_s"] + ([now_s] if error is None else [])
        self._known = {"folder": folder, "error": error, "times_s": times_s[-_KEPT:]}
        self._store.save(_DOCUMENT, self._known)

    async def answer(self, request: Json) -> Json:
        """The request of a command that has written a backup, or could not."""
        folder, error = str(request.get("folder")), request.get("error")
        noted = partial(self.note, folder, error and str(error), time.time())
        try:
            await run_in_thread(noted)
        except StateError as failure:
            raise ControlError(str(failure)) from failure
        return {}

    async def answer_began(self, request: Json) -> Json:
        """Acknowledge that a backup has begun."""
        return {}

    def problems(self, config_file: str, now_s: float) -> Iterator[Problem]:
        """A backup is late after twice the longest pause between the last ones, at least a day."""
        times_s, folder = self._known["times_s"], self._known.get("folder", "FOLDER")
        command = command_line("backup", config_file, folder)
        if error := self._known.get("error"):
            text = f"The last backup failed: {error.removesuffix('.')}."
            yield Problem("backup_failed", text, "Correct that, and back up again:", command)
            return
        pauses_s = [later - earlier for earlier, later in pairwise(times_s)]
        if len(pauses_s) > 1 and now_s - times_s[-1] > max(_DAY_S, 2 * max(pauses_s)):
            day = datetime.fromtimestamp(times_s[-1]).date()
            text = f"The last backup is of {day}, and there should be a newer one."
            remedy = "Find out why the usual command did not run, and back up now:"
            yield Problem("backup_late", text, remedy, command)


def note_backup(config: Config, folder: Path, error: str | None) -> None:
    """Let the server of the config know how a backup ended, or the next one if none runs."""
    state_dir = config.server.state_dir
    with suppress(ControlError, StateError):  # an older server, or one that starts now
        try:
            ask(state_dir, "backup_ended", folder=str(folder), error=error)
        except NotRunning:
            if state_dir.is_dir():
                with closing(StateStore(state_dir)) as store:
                    LastBackups(store).note(str(folder), error, time.time())
