"""Carries out the disk changes of a config reload, or rolls them back if any step fails.

`change_plan` decides what happens to each disk. A reload then takes these steps, in this order:

  find_obstacles  finds the disks that reopening would lose, and changes nothing
  prepared        opens and reopens disks while the old config is served; this can be rolled back
  apply           switches to the new config, and cannot fail
  close_removed   closes the removed disks once they are idle
  reopen_failed   opens the disks whose file has failed or is missing
  grow            expands disks

A disk is quiesced from before it is closed until the switch, so its commands wait and never fail.

Closing a disk that has lost a file, or its access to one, cannot be rolled back. Such a disk is
therefore closed last, and only if it is removed or can be opened with its new config.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ...config.model import Config, DiskConfig
from ...scsi.identifiers import Identity
from ...scsi.sense import Asc
from ...state.store import StateError
from ...storage.base import StorageError, StorageFault
from ...storage.file.locks import Locks
from ...storage.kept_layers import KeptLayers
from ...storage.unavailable import AbsentStore
from ...util.deadlines import note_progress
from ...util.threads import run_in_thread, stall_timeout
from ..backends.lost_files import Fate
from ..backends.reopening import is_endangered, require_reopenable, would_lose_only_copy
from ..disk import ServedDisk
from ..identity.document import Records
from ..identity.records import warn_of_unsaved_record
from ..in_parallel import for_each
from ..offline_disks import is_released, release
from ..served import ServedDisks
from ..stored.restore_marker import RestoreMarker
from .change_plan import DiskPlan, reopening_keys
from .failed_files import reopen_failed

PREPARE_TIMEOUT_S = 30.0
# The limit for each disk in `find_obstacles`. It is short, because a reload that revokes access has
# to wait for these checks.
CHECK_TIMEOUT_S = 5.0


async def find_obstacles(plan: DiskPlan) -> dict[str, str]:
    """Return the reason, by disk name, for each disk that the plan cannot safely reopen now."""
    reasons = {}

    async def check(disk: ServedDisk) -> None:
        try:
            async with stall_timeout(CHECK_TIMEOUT_S):
                await _require_safe_reopening(disk, plan)
        except TimeoutError:
            reasons[disk.name] = f'disk "{disk.name}" cannot be reopened: it is not responding'
        except StorageError as error:
            reasons[disk.name] = str(error)

    await for_each(plan.reopened, check)
    return reasons


async def _require_safe_reopening(disk: ServedDisk, plan: DiskPlan) -> None:
    """Raise StorageError, which names the edit to undo, if reopening could lose the disk."""
    await _require_new_config_opens(disk, plan.config)
    if not plan.may_discard_writes:
        await _require_only_copy_kept(disk, plan.config.disks[disk.name])


async def _require_new_config_opens(disk: ServedDisk, config: Config) -> None:
    after = config.disks[disk.name]
    try:
        await run_in_thread(partial(require_reopenable, disk, after, config))
    except StorageError as error:
        keys = reopening_keys(disk.config, after)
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


async def _require_only_copy_kept(disk: ServedDisk, after: DiskConfig) -> None:
    if await run_in_thread(partial(would_lose_only_copy, disk, after)):
        undo = "undo the change of path, and " if after.path != disk.config.path else ""
        message = (
            f'disk "{disk.name}" stays open, because the server has the only copy of its data, and'
            f" {after.path} may lack some of it. To keep the data, {undo}run"
            f" `disk rescue {disk.name}`. To discard it, use `reload --force`"
        )
        raise StorageError(StorageFault.GONE, message)


class _FormerConfig(NamedTuple):
    """What a disk was configured with before the reload closed it."""

    config: DiskConfig
    full_config: Config


class DiskChanges:
    """The execution of one plan. The caller must hold the locks of the disks in `names`."""

    def __init__(self, disks: ServedDisks, plan: DiskPlan) -> None:
        self._disks = disks
        self.plan = plan
        self._config = plan.config
        self.names = plan.affected_names()
        # The disks that get another path or file, with the files that they have open now
        self._old_files = {disk: disk.backend.files.ids for disk in plan.with_other_file}
        # What the preparation has produced
        self._identities: dict[str, Identity] = {}
        self._added: list[ServedDisk] = []
        # Added disks whose image was locked, perhaps by the same disk under its former name
        self._in_use: list[ServedDisk] = []
        self._still_missing: list[ServedDisk] = []  # reopened disks with no file at their new path
        # What to roll back to
        self._records: Records | None = None
        self._closed: dict[ServedDisk, _FormerConfig] = {}
        # The sizes of the closed disks that had a working, open file
        self._closed_bytes: dict[ServedDisk, int] = {}
        # Closed disks with a restore marker. Opening an empty file clears the marker, so a rollback
        # must set it again.
        self._partly_restored: list[ServedDisk] = []
        self._locks = Locks()  # for the disks in `_closed`
        # Which disk to blame for a timeout
        self._opening: dict[str, None] = {}  # added disks that are being opened, oldest first
        self._current = ""  # the served disk that is being prepared

    # Preparing

    @asynccontextmanager
    async def prepared(self) -> AsyncIterator[None]:
        """Perform every step that can fail. Call `apply` in the block to commit the changes.

        Raises StorageError and StateError.
        """
        self._ping = await self._disks.ping(disk.name for disk in self._old_files)
        async with AsyncExitStack() as held:
            if self._old_files:
                held.push_async_callback(self._disks.hosts.try_to_save)
            await held.enter_async_context(self._locks)
            try:
                await self._prepare(held)
                yield
            except BaseException:
                await self._undo()
                raise

    async def _prepare(self, held: AsyncExitStack) -> None:
        try:
            async with stall_timeout(PREPARE_TIMEOUT_S), self._disks.opening_together(self.names):
                await self._open_added()
                if self.plan.removed:  # the caller refuses to close an only copy
                    await self._disks.notice_lost_files()
                await self._prepare_served(held)
        except TimeoutError:
            name = next(iter(self._opening), self._current)
            where = f'disk "{name}"' if name else "the state directory"
            message = f"{where}: timed out while opening or flushing"
            raise StorageError(StorageFault.GONE, message) from None

    async def _open_added(self) -> None:
        self._records = await run_in_thread(partial(self._disks.stored_records, self._config))
        self._identities = await run_in_thread(partial(self._disks.identities, self._config))
        self._added = await self._disks.make_all(self.plan.added, self._config, self._identities)

        async def open_disk(disk: ServedDisk) -> None:
            self._opening[disk.name] = None
            try:
                await disk.open()
            except StorageError as error:
                if error.fault is not StorageFault.BUSY:
                    raise
                self._in_use.append(disk)
            del self._opening[disk.name]
            note_progress()

        await for_each(self._added, open_disk)

    async def _prepare_served(self, held: AsyncExitStack) -> None:
        """Flush, quiesce and reopen served disks. They stay quiesced until `held` is closed."""
        closing = self._disks_to_close()
        to_quiesce = [*self._disks_losing_write_cache(), *closing]
        layers = await self._keep_layers(held)
        for disk in to_quiesce:  # flush all disks before quiescing any, because a flush may hang
            await self._flush(disk)
        for disk in to_quiesce:
            await self._quiesce(disk, held)
        intact, endangered = await self._split_by_risk(closing)
        await self._reopen(intact, self._in_use, layers)
        await self._reopen(endangered, (), layers)

    def _disks_to_close(self) -> list[ServedDisk]:
        """Return the reopened disks, and the removed ones if another disk may need their image."""
        if self.plan.reopened or self._in_use:
            return [*self.plan.removed, *self.plan.reopened]
        return []

    def _disks_losing_write_cache(self) -> list[ServedDisk]:
        """Return the disks that switch to write-through, and must therefore be flushed first."""
        cached = [disk for disk in self.plan.changed_online if disk.config.write_cache]
        return [disk for disk in cached if not self._config.disks[disk.name].write_cache]

    async def _keep_layers(self, held: AsyncExitStack) -> dict[ServedDisk, KeptLayers]:
        """For each disk that reopens the same image, keep its parents open to shorten its pause."""
        layers = {}
        for disk in self.plan.reopened:
            has_same_path = disk.config.path == self._config.disks[disk.name].path
            if has_same_path and disk.name not in self.plan.new_files:
                self._current = disk.name
                layers[disk] = await held.enter_async_context(disk.keeping_layers())
        return layers

    async def _split_by_risk(
        self, closing: Sequence[ServedDisk]
    ) -> tuple[list[ServedDisk], list[ServedDisk]]:
        """Return the disks whose closing can be undone, and the others. Raises StorageError."""
        intact, endangered = [], []
        for disk in closing:
            self._current = disk.name
            if not await run_in_thread(partial(is_endangered, disk)):
                intact.append(disk)
            elif disk.name in self._config.disks:  # `close_removed` closes a removed disk later
                await _require_safe_reopening(disk, self.plan)
                endangered.append(disk)
        return intact, endangered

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
            if disk in self.plan.failed:
                disk.lose_writes()
            elif disk.unit.store.is_ready and disk.name not in self.plan.new_files:
                self._closed_bytes[disk] = disk.unit.store.size_bytes
            elif await run_in_thread(RestoreMarker(disk.backend).reconcile):
                self._partly_restored.append(disk)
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
        """Return whether a disk that is not ready gets a new path.

        Such a disk has no data to lose, so the reload accepts a new path that does not exist until
        a backup is restored there.
        """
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
        if disk.unit.store.is_ready and not disk.has_failed:
            await asyncio.shield(disk.unit.flush())

    async def _close(self, disk: ServedDisk) -> None:
        self._closed.setdefault(disk, _FormerConfig(disk.config, disk.full_config))
        await disk.stop_opening()
        if disk.store is not None and not disk.has_failed:
            await run_in_thread(partial(disk.backend.keep_locked, disk.store, self._locks))
        await disk.close()

    async def _undo(self) -> None:
        """Close what the preparation has opened, and open what it has closed."""
        for disk in self._added:
            await disk.close()
        for disk in self._closed:
            await self._close(disk)
        for disk in self.plan.opened_from_offline:
            release(disk)
        for disk, former in self._closed.items():
            disk.configure(former.config, former.full_config)
        await run_in_thread(self._undo_records)
        for disk in self._closed:
            if is_released(disk):
                continue
            if disk.name in self.plan.new_files:  # the old file cannot be opened again
                if disk not in self.plan.failed:
                    self._disks.hosts.mark_replaced(disk.unit, self._ping)
                disk.unit.content_replaced()
            with suppress(Exception):  # already logged
                await disk.open_as_before(self._locks, self._closed_bytes.get(disk))

    def _undo_records(self) -> None:
        """Revert what opening the disks has stored. Blocking. A failure is only logged."""
        if self._records is None:
            return
        names = {*self.plan.added, *(disk.name for disk in self._closed)}
        for disk in self._closed:
            disk.backend.forget_record()
        try:
            created = self._disks.roll_back_records(self._records, names)
            for disk in self._added:
                if disk.name in created:
                    disk.backend.record_detachment(was_available=True)
            for disk in self._partly_restored:
                RestoreMarker(disk.backend).set()
        except (StateError, StorageError) as error:
            for name in sorted(names):
                warn_of_unsaved_record(name, error)

    # Switching

    def apply(self) -> None:
        """Start serving the disks of the new config."""
        plan = self.plan
        self._disks.offline.names = plan.offline
        for disk in plan.removed:
            self._remove(disk)
        for disk in self._added:
            self._disks.add(disk)
        for disk in (*plan.changed_online, *plan.reopened):
            self._change_revision(disk)
        for disk, old_files in self._old_files.items():
            if not old_files or old_files != disk.backend.files.ids:  # it was not just renamed
                self._disks.hosts.mark_replaced(disk.unit, self._ping)
                disk.unit.content_replaced()
        exchanged = set(plan.exchanged)
        for disk in plan.reopened:
            disk.unit.identity = self._identities[disk.name]
            if disk.config.cdrom:
                disk.unit.ejected = False
            if disk.config.cdrom or disk in exchanged:
                asc = Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED
                disk.unit.attentions.establish_for_others(asc)
        for name, disk in self._disks.by_name.items():
            config = self._config.disks[name] if name in self.names else disk.config
            disk.configure(config, self._config)

    def _remove(self, disk: ServedDisk) -> None:
        self._disks.remove(disk)
        if disk in self._closed:
            reason = "removed from the config"
            store = AbsentStore(reason, like=disk.unit.store, fault=StorageFault.GONE)
            disk.unit.take_store(store, disk.unit.settings)

    def _change_revision(self, disk: ServedDisk) -> None:
        """Apply and announce the product revision, which can change while the disk is open."""
        revision = self._identities[disk.name].revision
        if revision != disk.unit.identity.revision:
            disk.unit.identity = replace(disk.unit.identity, revision=revision)
            disk.unit.attentions.establish_for_others(Asc.INQUIRY_DATA_HAS_CHANGED)

    # After the switch

    async def close_removed(self) -> None:
        """Close the removed disks once their outstanding commands have finished."""
        recorders = {}
        for disk in self.plan.removed:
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
        for disk in self.plan.removed:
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

        await for_each([*self.plan.reopened_afterwards, *self._still_missing], reopen)
        return errors

    async def grow(self) -> list[str]:
        """Expand disks to their configured size. Return an error message for each failure."""
        errors = []
        affected = [disk for name, disk in self._disks.by_name.items() if name in self.names]
        for disk in affected:
            try:
                await disk.grow(is_requested=disk.config.size_bytes is not None)
            except StorageError as error:
                errors.append(f'disk "{disk.name}" cannot be expanded: {error}')
        return errors
