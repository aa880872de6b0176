"""The disks of another config: opened while the old ones are served, and closed again if anything
fails.

A disk that must be closed and opened again keeps its logical unit, and so its reservations. Its
commands wait meanwhile. If it was ready before, its sessions then end.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from ..config.fields import Effect, keys_with
from ..config.model import Config, DiskConfig
from ..scsi.identifiers import Identity
from ..scsi.logical_unit import LogicalUnit
from ..scsi.sense import Asc
from ..storage.base import StorageError, StorageFault
from ..storage.file.locks import Locks
from ..storage.unavailable import AbsentStore
from ..util.threads import run_in_thread, shielded
from .disk import ServedDisk
from .in_parallel import for_each
from .served import ServedDisks

PREPARE_TIMEOUT_S = 30.0


class DiskChanges:
    """The steps from the disks that are served to those of `config`."""

    def __init__(self, disks: ServedDisks, config: Config) -> None:
        self._disks = disks
        self._config = config
        self._removed = [one for name, one in disks.by_name.items() if name not in config.disks]
        kept = [one for name, one in disks.by_name.items() if name in config.disks]
        changed = [one for one in kept if one.config != config.disks[one.name]]
        reopened = {one for one in changed if reopens(one.config, config.disks[one.name])}
        self._replaced = [one for one in kept if one.is_replaced and one not in reopened]
        reopened.update(self._replaced)
        self._reopened = [one for one in kept if one in reopened]
        self._changed = [one for one in changed if one not in reopened]
        self._added: list[ServedDisk] = []
        self._in_use: list[ServedDisk] = []  # perhaps by a disk that is removed: it has a new name
        self._closed: dict[ServedDisk, DiskConfig] = {}  # with the config to return to
        self._identities: dict[str, Identity] = {}
        self._locks = Locks()  # of the disks that are closed
        self._at = ""  # the disk that is being prepared
        self._opening: dict[str, None] = {}  # new disks, the first one that was begun first

    @asynccontextmanager
    async def prepared(self) -> AsyncIterator[None]:
        """Do all that can fail. `apply` in the block does the rest; without it, nothing changes.

        Raises StorageError and StateError.
        """
        async with AsyncExitStack() as held:
            held.enter_context(self._locks)
            try:
                try:
                    async with (
                        asyncio.timeout(PREPARE_TIMEOUT_S) as timeout,
                        self._disks.opening_together(),
                    ):
                        await self._open_new(timeout)
                        await self._prepare(held)
                except TimeoutError:
                    disk = next(iter(self._opening), self._at)
                    where = f"disk {disk}" if disk else "the state directory"
                    message = f"{where}: takes too long to open or to flush"
                    raise StorageError(StorageFault.GONE, message) from None
                yield
            except BaseException:
                await self._undo()
                raise

    async def _open_new(self, limit: asyncio.Timeout) -> None:
        """Open disks that were not served before. The time is for each, because nobody waits."""
        config, loop = self._config, asyncio.get_running_loop()
        self._identities = await run_in_thread(partial(self._disks.identities, config))
        new = [name for name in config.disks if name not in self._disks.by_name]
        self._added = await self._disks.make_all(new, config, self._identities)

        async def open_new(disk: ServedDisk) -> None:
            self._opening[disk.name] = None
            try:
                await disk.open()
            except StorageError as error:
                if error.fault is not StorageFault.BUSY:
                    raise
                self._in_use.append(disk)
            del self._opening[disk.name]
            limit.reschedule(loop.time() + PREPARE_TIMEOUT_S)

        await for_each(self._added, open_new)

    async def _prepare(self, held: AsyncExitStack) -> None:
        config = self._config
        for disk in self._replaced:  # before the old file is closed, which may have no name
            self._at = disk.name
            await run_in_thread(disk.place.require_usable)
        through = [  # from now on hosts rely on every write
            disk
            for disk in self._changed
            if disk.config.write_cache and not config.disks[disk.name].write_cache
        ]
        closing = [*self._removed, *self._reopened] if self._reopened or self._in_use else []
        for disk in (*through, *closing):  # before any waits, because one may hang
            await self._flush(disk)
        for disk in (*through, *closing):
            await self._hold(disk, held)
        for disk in closing:
            await self._close(disk)
        for disk in self._reopened:
            disk.configure(config.disks[disk.name], config)
        for disk in (*self._reopened, *self._in_use):
            self._at = disk.name
            await disk.open(self._locks)

    async def _hold(self, disk: ServedDisk, held: AsyncExitStack) -> None:
        """Let commands wait, with everything that was written on the medium."""
        self._at = disk.name
        await held.enter_async_context(disk.unit.tasks.hold())
        await self._flush(disk)

    async def _flush(self, disk: ServedDisk) -> None:
        self._at = disk.name
        if disk.unit.store.is_ready:
            await shielded(disk.unit.store.flush())

    async def _close(self, disk: ServedDisk) -> None:
        self._closed.setdefault(disk, disk.config)
        await disk.stop_opening()
        if disk.store is not None:
            await run_in_thread(partial(disk.place.keep_locked, disk.store, self._locks))
        await disk.close()

    async def _undo(self) -> None:
        for disk in self._added:
            await disk.close()
        for disk in self._closed:
            await self._close(disk)
        for disk, config in self._closed.items():
            disk.configure(config, disk.whole)
            with suppress(Exception):  # it is logged
                await disk.open_or_retry(self._locks)

    def reopened(self) -> list[LogicalUnit]:
        """The disks that were closed and opened again, perhaps with another file."""
        return [disk.unit for disk in self._reopened]

    def apply(self) -> None:
        """Serve the disks of the config from now on."""
        for disk in self._removed:
            self._disks.remove(disk)
            if disk in self._closed:
                reason = "removed from the config"
                store = AbsentStore(reason, like=disk.unit.store, fault=StorageFault.GONE)
                disk.unit.take_store(store, disk.unit.settings)
        for disk in self._added:
            self._disks.add(disk)
        for disk in self._reopened:
            disk.unit.identity = self._identities[disk.name]
            asc = Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED
            disk.unit.attentions.establish_for_others(asc)
        for disk in self._disks.by_name.values():
            disk.configure(self._config.disks[disk.name], self._config)

    async def close_removed(self) -> None:
        """Close removed disks when their commands have ended."""
        for disk in self._removed:
            await disk.unit.tasks.ended(list(disk.unit.tasks.unfinished))
            await disk.stop_opening()
            await disk.close()
            self._disks.removed.remove(disk)

    async def grow(self) -> list[str]:
        """Make disks larger if the config says so. Returns why some could not grow."""
        errors = []
        for disk in self._disks.by_name.values():
            try:
                await disk.grow()
            except StorageError as error:
                errors.append(f"disk {disk.name} keeps its size: {error}")
        return errors


def reopens(before: DiskConfig, after: DiskConfig) -> bool:
    """Whether the disk must be closed and opened again."""
    return any(
        getattr(before, key) != getattr(after, key) for key in keys_with(Effect.REOPENS, DiskConfig)
    )
