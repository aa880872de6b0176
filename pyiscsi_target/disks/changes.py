"""Applies the disk changes of a config reload, or rolls them back if any step fails.

New disks are opened while the old ones are still served. A disk that must be reopened keeps its
logical unit, and therefore its reservations. It is quiesced meanwhile, and if it was ready before,
its sessions are closed afterwards, unless they still see the same disk (see `replaces`).

Closing a disk that has lost a file, or its access to one, cannot be rolled back. Such a disk is
therefore closed last, and only if it is removed or its new config opens.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from ..config.model import Config, DiskConfig
from ..config.tables.fields import Effect, Trait, keys_with
from ..scsi.identifiers import Identity
from ..scsi.logical_unit import LogicalUnit
from ..scsi.sense import Asc
from ..storage.base import StorageError, StorageFault
from ..storage.file.locks import Locks
from ..storage.kept_layers import KeptLayers
from ..storage.unavailable import AbsentStore
from ..util.threads import run_in_thread, shielded
from .disk import ServedDisk
from .failed_files import reopen_failed
from .in_parallel import for_each
from .lost_files import Fate
from .offline_disks import is_released, release
from .reopening import is_endangered, require_reopenable, would_lose_writes
from .served import ServedDisks

PREPARE_TIMEOUT_S = 30.0
CHECK_TIMEOUT_S = 5.0  # for `obstacles`, which a revocation of access waits for


class DiskChanges:
    """The transition from the disks that are being served to those in `config`."""

    def __init__(
        self,
        disks: ServedDisks,
        config: Config,
        reopen: Collection[str] | None = None,
        *,
        force: bool = False,
    ) -> None:
        """`reopen` has the disks that may be reopened although their config is the same, or None
        for all: those whose file was replaced and, with `force`, those whose file has failed.
        """
        self._disks = disks
        self._config = config
        self._accepts_loss = force and reopen is None  # only `reload --force` may discard writes
        self._removed = [disk for name, disk in disks.by_name.items() if name not in config.disks]
        self.abandoned = [disk for disk in self._removed if disk.is_file_lost]
        """The removed disks that have lost a file."""
        kept = [disk for name, disk in disks.by_name.items() if name in config.disks]
        changed = [disk for disk in kept if disk.config != config.disks[disk.name]]
        reopened = {disk for disk in changed if reopens(disk.config, config.disks[disk.name])}
        self.failed = [disk for disk in kept if disk.has_failed and disk in reopened]
        """The disks whose file has failed, and that are reopened."""
        unchanged = [
            disk
            for disk in kept
            if disk not in reopened and (reopen is None or disk.name in reopen)
        ]
        self.left_failed = [disk for disk in unchanged if disk.has_failed and not force]
        self._failed_only = [disk for disk in unchanged if disk.has_failed and force]
        self.failed += self._failed_only
        reopened.update(disk for disk in unchanged if disk.is_replaced and not disk.has_failed)
        self.new_files = {disk.name for disk in reopened if disk.is_replaced or disk.has_failed}
        """The reopened disks whose path no longer leads to a working, open file."""
        self._offline = config.offline_disks
        self._released = [  # offline, but needed now, at least to apply their changes
            disk
            for disk in kept
            if is_released(disk)
            and (disk.name not in self._offline or disk.config != config.disks[disk.name])
        ]
        reopened.update(self._released)
        self._reopened = [disk for disk in kept if disk in reopened]
        self.superseded = [disk for disk in self._reopened if _has_only_current_copy(disk)]
        """The reopened disks whose open image may have writes that their next one lacks."""
        self._exchanged = {
            disk
            for disk in reopened
            if replaces(
                disk.config, config.disks[disk.name], is_new_file=disk.name in self.new_files
            )
        }
        self._changed = [disk for disk in changed if disk not in reopened]
        self._new = [name for name in config.disks if name not in disks.by_name]
        expanded = [disk for disk in kept if disk.was_extended or _is_too_small(disk)]
        affected = (*self._removed, *self._reopened, *self._changed, *self.failed, *expanded)
        # Other operations may be running on all other disks, so these must be left alone.
        self.names = frozenset({*self._new, *(disk.name for disk in affected)})
        self._added: list[ServedDisk] = []
        self._in_use: list[ServedDisk] = []  # locked, perhaps by a removed disk that was renamed
        self._still_missing: list[ServedDisk] = []
        self._closed: dict[ServedDisk, tuple[DiskConfig, Config]] = {}  # what to roll back to
        self._closed_bytes: dict[ServedDisk, int] = {}  # the sizes to roll back to
        self._identities: dict[str, Identity] = {}
        self._locks = Locks()  # for the disks in `_closed`
        self._current = ""  # the disk that is being prepared
        self._opening: dict[str, None] = {}  # new disks that are being opened, oldest first

    async def obstacles(self) -> dict[str, str]:
        """Return why disks could not be reopened now, by their name."""
        reasons = {}

        async def check(disk: ServedDisk) -> None:
            try:
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    await self._require_reopenable(disk)
            except TimeoutError:
                reasons[disk.name] = f'disk "{disk.name}" cannot be reopened: it is not responding'
            except StorageError as error:
                reasons[disk.name] = str(error)

        await for_each(self._reopened, check)
        return reasons

    async def _require_reopenable(self, disk: ServedDisk) -> None:
        """Raise StorageError, which names the edit to undo, if reopening could lose the disk."""
        config = self._config.disks[disk.name]
        try:
            await run_in_thread(partial(require_reopenable, disk, config, self._config))
        except StorageError as error:
            keys = reopening_keys(disk.config, config)
            lost = await run_in_thread(disk.find_lost_files)
            if not (keys and lost) or lost[0].fate is Fate.UNKNOWN:
                raise StorageError(error.fault, f'disk "{disk.name}": {error}') from error
            message = (
                f'disk "{disk.name}" stays open, because {lost[0]}; undo the change of'
                f" {' and '.join(keys)} in the config, then follow the alert in `status`"
            )
            if "path" in keys:
                message += f". Its new path cannot be opened: {error}"
            raise StorageError(error.fault, message) from error
        if self._accepts_loss:
            return
        if await run_in_thread(partial(would_lose_writes, disk, config)):
            undo = "undo the change of path, and " if config.path != disk.config.path else ""
            message = (
                f'disk "{disk.name}" stays open, because its deleted image has newer writes than'
                f" {config.path}. To keep them, {undo}run `disk rescue {disk.name}`. To discard"
                " them, use `reload --force`"
            )
            raise StorageError(StorageFault.GONE, message)

    @asynccontextmanager
    async def prepared(self) -> AsyncIterator[None]:
        """Perform every step that can fail. Call `apply` in the block to commit the changes.

        Raises StorageError and StateError.
        """
        async with AsyncExitStack() as held:
            await held.enter_async_context(self._locks)
            try:
                try:
                    async with (
                        asyncio.timeout(PREPARE_TIMEOUT_S) as timeout,
                        self._disks.opening_together(self.names),
                    ):
                        await self._open_new(timeout)
                        await self._prepare(held)
                except TimeoutError:
                    disk = next(iter(self._opening), self._current)
                    where = f'disk "{disk}"' if disk else "the state directory"
                    message = f"{where}: timed out while opening or flushing"
                    raise StorageError(StorageFault.GONE, message) from None
                yield
            except BaseException:
                await self._undo()
                raise

    async def _open_new(self, limit: asyncio.Timeout) -> None:
        """Open the added disks. The timeout applies to each, because no initiator is waiting."""
        config, loop = self._config, asyncio.get_running_loop()
        self._identities = await run_in_thread(partial(self._disks.identities, config))
        self._added = await self._disks.make_all(self._new, config, self._identities)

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
        through = [  # switching to write-through
            disk
            for disk in self._changed
            if disk.config.write_cache and not config.disks[disk.name].write_cache
        ]
        closing = [*self._removed, *self._reopened] if self._reopened or self._in_use else []
        layers = {}
        for disk in self._reopened:
            has_same_path = disk.config.path == config.disks[disk.name].path
            if has_same_path and disk.name not in self.new_files:
                self._current = disk.name
                layers[disk] = await held.enter_async_context(disk.keeping_layers())
        for disk in (*through, *closing):  # before quiescing any, because a flush may hang
            await self._flush(disk)
        for disk in (*through, *closing):
            await self._quiesce(disk, held)
        first, last = [], []
        for disk in closing:
            self._current = disk.name
            if not await run_in_thread(partial(is_endangered, disk)):
                first.append(disk)
            elif disk.name in config.disks:  # otherwise `close_removed` closes it
                await self._require_reopenable(disk)
                last.append(disk)
        await self._reopen(first, self._in_use, layers)
        await self._reopen(last, (), layers)

    async def _reopen(
        self,
        closing: Sequence[ServedDisk],
        added: Sequence[ServedDisk],
        layers: Mapping[ServedDisk, KeptLayers],
    ) -> None:
        """Close quiesced disks. Then open those that are not removed, and the `added` ones."""
        config = self._config
        reopened = [disk for disk in closing if disk.name in config.disks]
        may_stay_missing = {disk for disk in reopened if self._is_moved_while_not_ready(disk)}
        for disk in closing:
            if disk in self.failed:
                self._disks.note_lost_writes(disk)
            elif disk.unit.store.is_ready and disk.name not in self.new_files:
                self._closed_bytes[disk] = disk.unit.store.size_bytes
            await self._close(disk)
        for disk in reopened:
            disk.configure(config.disks[disk.name], config)
        for disk in (*reopened, *added):
            self._current = disk.name
            try:
                await disk.open(self._locks, layers.get(disk))
            except StorageError as error:
                if error.fault is not StorageFault.MISSING or disk not in may_stay_missing:
                    raise
                self._still_missing.append(disk)

    def _is_moved_while_not_ready(self, disk: ServedDisk) -> bool:
        """Such a disk has nothing to lose, so its new path is accepted before it is restored."""
        if disk.why_not_ready is None or not disk.config.is_backed_up:
            return False
        return disk.config.path != self._config.disks[disk.name].path

    async def _quiesce(self, disk: ServedDisk, held: AsyncExitStack) -> None:
        """Pause the disk's commands until `held` is closed, and flush it."""
        self._current = disk.name
        await held.enter_async_context(disk.unit.tasks.quiesce())
        await self._flush(disk)

    async def _flush(self, disk: ServedDisk) -> None:
        self._current = disk.name
        if not disk.unit.store.is_ready or disk.has_failed:
            return
        try:
            await shielded(disk.unit.store.flush())
        except StorageError as error:
            disk.unit.storage_failure(error, writing=True)  # so that an alert offers the remedy
            raise

    async def _close(self, disk: ServedDisk) -> None:
        self._closed.setdefault(disk, (disk.config, disk.full_config))
        await disk.stop_opening()
        if disk.store is not None and not disk.has_failed:
            await run_in_thread(partial(disk.backend.keep_locked, disk.store, self._locks))
        await disk.close()

    async def _undo(self) -> None:
        for disk in self._added:
            await disk.close()
        for disk in self._closed:
            await self._close(disk)
        for disk in self._released:
            release(disk)
        for disk, (config, full_config) in self._closed.items():
            disk.configure(config, full_config)
            if is_released(disk):
                continue
            if disk.name in self.new_files:  # the old file cannot be opened again
                disk.unit.content_replaced()
            with suppress(Exception):  # already logged
                await disk.open_as_before(self._locks, self._closed_bytes.get(disk))

    def reopened(self) -> list[LogicalUnit]:
        """Return the disks that were reopened, possibly with a different file or identity."""
        return [disk.unit for disk in self._reopened if disk in self._exchanged]

    def apply(self) -> None:
        """Start serving the disks of the new config."""
        self._disks.offline.names = self._offline
        for disk in self._removed:
            self._disks.remove(disk)
            if disk in self._closed:
                reason = "removed from the config"
                store = AbsentStore(reason, like=disk.unit.store, fault=StorageFault.GONE)
                disk.unit.take_store(store, disk.unit.settings)
        for disk in self._added:
            self._disks.add(disk)
        for disk in (*self._changed, *self._reopened):
            revision = self._identities[disk.name].revision
            if revision != disk.unit.identity.revision:
                disk.unit.identity = replace(disk.unit.identity, revision=revision)
                disk.unit.attentions.establish_for_others(Asc.INQUIRY_DATA_HAS_CHANGED)
        for disk in self._reopened:
            disk.unit.identity = self._identities[disk.name]
            if disk.config.cdrom:
                disk.unit.ejected = False
            if disk.config.cdrom or disk in self._exchanged:
                asc = Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED
                disk.unit.attentions.establish_for_others(asc)
        for name, disk in self._disks.by_name.items():
            config = self._config.disks[name] if name in self.names else disk.config
            disk.configure(config, self._config)

    async def close_removed(self) -> None:
        """Close the removed disks once their outstanding commands have finished."""
        recorders = {}
        for disk in self._removed:
            await disk.unit.tasks.ended(list(disk.unit.tasks.unfinished))
            await disk.stop_opening()
            was_available = disk.store is not None or disk in self._closed or is_released(disk)
            await disk.close()
            recorders[disk.name] = partial(
                disk.backend.record_detachment, was_available=was_available
            )
        async with self._disks.changing_together(recorders):
            for record in recorders.values():
                await run_in_thread(record)
        for disk in self._removed:
            self._disks.removed.remove(disk)

    async def reopen_failed(self) -> list[str]:
        """Reopen the disks whose file has failed or is missing. Return their error messages."""
        errors = []

        async def reopen(disk: ServedDisk) -> None:
            try:
                if disk in self._still_missing:
                    await disk.open_or_retry()
                else:
                    await reopen_failed(self._disks, disk)
            except StorageError as error:
                errors.append(f'disk "{disk.name}" cannot be opened yet: {error}')

        await for_each([*self._failed_only, *self._still_missing], reopen)
        return errors

    async def grow(self) -> list[str]:
        """Expand disks to their configured size. Return an error message for each failure."""
        errors = []
        for disk in [
            served for served in self._disks.by_name.values() if served.name in self.names
        ]:
            try:
                await disk.grow(is_requested=disk.config.size_bytes is not None)
            except StorageError as error:
                errors.append(f'disk "{disk.name}" cannot be expanded: {error}')
        return errors


def _has_only_current_copy(disk: ServedDisk) -> bool:
    """Return whether the disk still writes to an image that was deleted or replaced."""
    for lost in disk.lost_files:
        if lost.fate is Fate.MISSING and not (lost.file.read_only or disk.has_failed):
            return lost.is_replaced or lost.moved_to is None
    return False


def _is_too_small(disk: ServedDisk) -> bool:
    """Return whether an earlier attempt to expand the disk to its configured size has failed."""
    store = disk.unit.store
    return store.is_ready and store.size_bytes < (disk.config.size_bytes or 0)


def replaces(before: DiskConfig, after: DiskConfig, *, is_new_file: bool) -> bool:
    """Return whether initiators see a different disk afterwards, so that their sessions must end.

    A DVD drive stays the same when its disc changes.
    """
    harmless = {key: getattr(after, key) for key in keys_with(Trait.KEEPS_CONTENT, DiskConfig)}
    if before.cdrom:
        harmless["path"] = after.path
    elif is_new_file or before.image_format is not after.image_format:
        return True
    elif before.is_volatile:  # reopening it discards its data
        harmless = {}
    return reopens(before.model_copy(update=harmless), after)


def reopens(before: DiskConfig, after: DiskConfig) -> bool:
    """Return whether this config change requires reopening the disk."""
    return bool(reopening_keys(before, after))


def reopening_keys(before: DiskConfig, after: DiskConfig) -> list[str]:
    """Return the changed keys that require reopening the disk."""
    keys = keys_with(Effect.REOPENS, DiskConfig)
    return [key for key in keys if getattr(before, key) != getattr(after, key)]
