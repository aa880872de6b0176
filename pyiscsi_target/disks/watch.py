"""Looks after the disks that are served: their files, their free space, and whether they answer.

A check may hang with its disk. The next rounds leave this disk out, and look after the others.
"""

import asyncio
import logging
from contextlib import suppress
from time import monotonic

from ..log import log_event
from ..util.threads import run_in_thread
from .device_events import device_events
from .disk import ServedDisk
from .served import ServedDisks

WATCH_INTERVAL_S = 10.0  # between rounds
SOON_S = 1.0  # while hosts fill a disk
ANSWERS_INTERVAL_S = 2.0  # between looks for disks that do not answer
HANGS_S = 5.0  # for which a command has waited; hosts give up after 30 s (Linux) or 60 s (Windows)

_log = logging.getLogger(__name__)


class DiskWatch:
    """Rounds over all disks."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self._in_check: set[ServedDisk] = set()  # whose files a thread looks at

    async def run(self) -> None:
        """Look after the disks until cancelled."""
        files: set[asyncio.Task[None]] = set()
        answers = asyncio.create_task(self._watch_answers())
        with device_events(self._on_device):
            try:
                while True:
                    files.add(asyncio.create_task(run_in_thread(self.check_files)))
                    _, files = await asyncio.wait(files, timeout=WATCH_INTERVAL_S)
                    self._follow_sizes()
                    disks = self._disks.by_name.values()
                    for disk in disks:
                        disk.check_space()
                    soon = any(disk.free_space.runs_low for disk in disks)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(SOON_S if soon else WATCH_INTERVAL_S):
                            await self._disks.news.wait()
                    self._disks.news.clear()
            finally:
                answers.cancel()
                for thread in files:
                    thread.cancel()

    def _on_device(self, number: int) -> None:
        for disk in self._disks.by_name.values():
            if disk.device == number:
                disk.place.changed()

    def _follow_sizes(self) -> None:
        """Let disks grow whose files or devices were extended."""
        for disk in self._disks.by_name.values():
            if disk.was_extended:
                self._disks.end(self._disks.follow_size(disk))

    async def _watch_answers(self) -> None:
        while True:
            self.check_answers()
            await asyncio.sleep(ANSWERS_INTERVAL_S)

    def check_answers(self) -> None:
        """Log which disks have stopped answering, or answer again."""
        for disk in self._disks.by_name.values():
            began_s = disk.unit.tasks.oldest_s()
            waited_s = monotonic() - began_s if began_s is not None else 0.0
            if waited_s > HANGS_S and not disk.hangs:
                disk.hangs = True
                log_event(
                    _log,
                    logging.WARNING,
                    "disk_hangs",
                    disk=disk.name,
                    path=disk.path,
                    waited_s=round(waited_s),
                    hint="its commands wait until its storage answers; other disks go on",
                )
            elif waited_s <= HANGS_S and disk.hangs:
                disk.hangs = False
                log_event(_log, logging.WARNING, "disk_answers", disk=disk.name)

    def check_files(self) -> None:
        """Check the files of all disks. Blocking."""
        for disk in list(self._disks.by_name.values()):
            if disk not in self._in_check:
                self._in_check.add(disk)
                try:
                    disk.check_file()
                finally:
                    self._in_check.discard(disk)
