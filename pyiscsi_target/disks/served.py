"""All disks of a server, from opening to closing.

Each attempt to open a disk has its own thread, because a file system may hang. Several disks are
opened at a time, and those that take long do not hold up the others.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from ..config.model import Config
from ..log import log_event
from ..scsi.identifiers import Identity
from ..scsi.logical_unit import LogicalUnit
from ..storage.base import StorageError, StorageFault
from ..storage.schemes import is_in_ceph
from ..storage.unavailable import AbsentStore
from ..util.threads import run_in_thread
from .backend import backend_of
from .disk import ServedDisk, settings_of
from .identities import identities_of
from .in_parallel import for_each
from .records import DiskRecords
from .reservations import StoredReservations, read_boot_id
from .state_router import StateRouter

TURN_S = 1.0  # after which the next disk is opened, too
CEPH_TIMEOUT_S = 5.0  # for images there: after a takeover, hosts have no other path to the others
LOOK_TIMEOUT_S = 2.0  # for a look at all files
SLOW_END_S = 2.0  # after which the log names the disks that are not closed yet
REMINDER_S = 60.0  # after which it does so again

_log = logging.getLogger(__name__)


class ServedDisks:
    """All disks of the server, by name."""

    def __init__(self, base_dir: Path) -> None:
        """`base_dir`: the folder of the config file. Missing folders are created only below it."""
        self.by_name: dict[str, ServedDisk] = {}
        self.units: dict[str, LogicalUnit] = {}
        self.removed: list[ServedDisk] = []  # which are not closed yet
        self.changing = asyncio.Lock()  # held by requests that change disks
        self.news = asyncio.Event()  # set if a look at the disks would find something new
        self._ending: set[asyncio.Task[None]] = set()
        self._base_dir = base_dir

    async def open(self, config: Config, state: StateRouter) -> None:
        """Open all disks that can be opened now. Raises StateError."""
        self.use_state(state)
        await self.open_missing(config)

    async def open_missing(self, config: Config) -> None:
        """Open the disks of the config that are not here yet. Raises StateError.

        Those that cannot be opened now are not ready.
        """
        loop = asyncio.get_running_loop()

        async def begin(disk: ServedDisk) -> None:
            """A disk that hangs does not keep the next one from being opened."""
            disk.start_opening()
            await disk.first_attempt(TURN_S)

        async with self.opening_together():
            identities = await run_in_thread(partial(self.identities, config))
            missing = [name for name in config.disks if name not in self.by_name]
            disks = await self.make_all(missing, config, identities)
            for disk in disks:
                self.add(disk)
            end_s = loop.time() + CEPH_TIMEOUT_S
            await for_each(disks, begin)
            for disk in disks:
                path, timeout_s, how = disk.config.path, inf, "check its disk"
                if is_in_ceph(path):
                    timeout_s, how = max(0.0, end_s - loop.time()), "see `ceph health detail`"
                if not await disk.first_attempt(timeout_s):
                    message = f"{path}: takes too long to open; {how}"
                    disk.mark_not_ready(StorageError(StorageFault.MISSING, message))

    @asynccontextmanager
    async def opening_together(self) -> AsyncIterator[None]:
        """Many disks may be opened in the block. What they store is saved at its end."""
        together = self.together()
        await run_in_thread(together.__enter__)
        try:
            yield
        finally:
            await run_in_thread(partial(together.__exit__, None, None, None))

    def together(self) -> AbstractContextManager[None]:
        """Read what is stored about all disks only once. Blocking. Raises StateError."""
        return self._records.together()

    def use_state(self, state: StateRouter) -> None:
        self._state = state
        self._records = DiskRecords(state)
        self._reservations = StoredReservations(state, read_boot_id())

    def identities(self, config: Config) -> dict[str, Identity]:
        """The identities of all disks. Blocking. Raises StateError."""
        self._state.place_disks(config)
        return identities_of(config.disks, self._state)

    async def make_all(
        self, names: Sequence[str], config: Config, identities: Mapping[str, Identity]
    ) -> list[ServedDisk]:
        """Disks of the config that are not open yet, in this order. Raises StateError."""
        made: dict[str, ServedDisk] = {}

        async def make(name: str) -> None:
            made[name] = await run_in_thread(partial(self.make, name, config, identities[name]))

        await for_each(names, make)
        return [made[name] for name in names]

    def make(self, name: str, config: Config, identity: Identity) -> ServedDisk:
        """A disk that is not open yet. Blocking. Raises StateError."""
        reserved = self._reservations.open(name)  # before a new image can use up the free space
        disk = config.disks[name]
        store = AbsentStore(f"{disk.path}: is being opened")
        settings = settings_of(disk, store)
        unit = LogicalUnit(name, store, identity, settings, self._reservations, reserved)
        place = backend_of(disk.path)(name, self._records, self._base_dir, self.news.set)
        return ServedDisk(disk, unit, place, config)

    def add(self, disk: ServedDisk) -> None:
        self.by_name[disk.name], self.units[disk.name] = disk, disk.unit

    def remove(self, disk: ServedDisk) -> None:
        """Serve the disk no longer. It stays open for its last commands, without a limit."""
        del self.by_name[disk.name], self.units[disk.name]
        disk.unit.rate_limits.change(None, None, of_initiators=False)
        self.removed.append(disk)

    def end(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run what closes removed disks. `close` waits for it."""
        task = asyncio.create_task(work)
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)
        return task

    async def follow_size(self, disk: ServedDisk) -> None:
        """The medium of a disk was extended: use all of it, and tell the hosts."""
        async with self.changing:
            if disk.was_extended:
                await disk.grow_or_log()

    async def look(self) -> None:
        """Look at the files of all disks now, but do not wait for those that hang."""

        def check() -> None:
            for disk in list(self.by_name.values()):
                disk.check_file()

        looking = asyncio.create_task(run_in_thread(check))
        await asyncio.wait({looking}, timeout=LOOK_TIMEOUT_S)
        looking.cancel()

    def sizes_bytes(self) -> dict[str, int]:
        """The sizes of all disks that were opened."""
        return {
            name: disk.store.size_bytes
            for name, disk in self.by_name.items()
            if disk.store is not None
        }

    async def close(self) -> None:
        """Close all at the same time, so that a slow disk does not delay others. Idempotent.

        Logs which disks do not answer.
        """
        disks = [*self.by_name.values(), *self.removed]
        closing = {asyncio.create_task(disk.end()): disk.name for disk in disks}
        waiting = set(closing)
        timeout_s = SLOW_END_S
        while waiting:
            _, waiting = await asyncio.wait(waiting, timeout=timeout_s)
            if waiting:
                log_event(
                    _log,
                    logging.WARNING,
                    "waiting_for_disks",
                    disks=", ".join(sorted(closing[task] for task in waiting)),
                    hint="they have not finished what was written to them; all others are closed",
                )
            timeout_s = REMINDER_S
        await asyncio.gather(*closing, *self._ending)
