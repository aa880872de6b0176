"""One disk that is served, wherever its content is (`place`).

A disk that cannot be opened does not stop the server or other disks. Its logical unit gets a store
that fails every command (`storage.unavailable`): it still has its identity and its reservations,
and answers NOT READY. The server tries to open it again until that succeeds, at the start as well
as after a later failure. When the disk is back, hosts are told that its content may have changed
(28/00).
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path

from ..config.model import Config, DiskConfig
from ..log import log_event
from ..scsi.logical_unit import LogicalUnit
from ..scsi.settings import DiskSettings
from ..storage.base import BackingStore, StorageError, StorageFault
from ..storage.copy_before_write import BeforeWrites
from ..storage.file.locks import Locks
from ..storage.unavailable import AbsentStore
from ..util.threads import run_in_thread
from .backend import Backend, OpenOptions, ProbeResult, backend_of
from .free_space import FreeSpace, warning_bytes

RETRY_INTERVAL_S = 2.0  # between attempts to open a disk
START_TIMEOUT_S = 15.0  # for each disk; slower ones are not ready at first
MAX_PHYSICAL_BLOCK_BYTES = 4096  # SQL Server and ESXi refuse disks with larger ones

_log = logging.getLogger(__name__)


class ServedDisk:
    """One disk: its config, its place, its store and its logical unit."""

    def __init__(
        self, config: DiskConfig, unit: LogicalUnit, place: Backend, whole: Config
    ) -> None:
        self.name = unit.name
        self.unit = unit
        self.place = place
        self.store: BackingStore | None = None  # None until it was opened once
        self.why_not_ready: str | None = None  # None: it is ready, or is being opened
        self.configure(config, whole)
        self._take(ProbeResult(0))
        self.hangs = False  # whether a command has waited for long
        self.free_space = FreeSpace(unit)
        self._refused_bytes = 0  # a size to which the disk could not grow
        self._accepted_bytes: int | None = None  # a size that the disk may have been cut to
        self._is_exchanging = False
        self._opening: asyncio.Task[None] | None = None
        self._began_s = 0.0  # when `_opening` began
        self._tried = asyncio.Event()  # set after its first attempt

    def configure(self, config: DiskConfig, whole: Config) -> None:
        """Use this config from now on. To apply what concerns the store, open it again."""
        self.config = config
        self.whole = whole
        kind, place = backend_of(config.path), self.place
        if not isinstance(place, kind):  # such as a disk that was in a file, and is in memory now
            self.place = kind(self.name, place.records, place.base_dir, place.changed)
        self.place.configure(config, whole)
        if self.store is not None:
            self.unit.take_store(self.unit.store, settings_of(config, self.store))

    @property
    def path(self) -> Path | None:
        """Its file or block device, if it has one."""
        return self.place.path

    # Open

    def start_opening(self, locks: Locks | None = None) -> None:
        """Try to open the disk until that succeeds. `locks`: see `OpenOptions`."""
        self._began_s, self._tried = asyncio.get_running_loop().time(), asyncio.Event()
        self._opening = asyncio.create_task(self._keep_opening(self._tried, locks))

    async def first_attempt(self, patience_s: float = inf) -> bool:
        """Wait until the disk has been tried once, but at most START_TIMEOUT_S since the start.

        Returns whether it has.
        """
        now_s, timeout_s = asyncio.get_running_loop().time(), self._began_s + START_TIMEOUT_S
        with suppress(TimeoutError):
            async with asyncio.timeout_at(min(now_s + patience_s, timeout_s)):
                await self._tried.wait()
        return self._tried.is_set()

    async def _keep_opening(self, tried: asyncio.Event, locks: Locks | None) -> None:
        while True:
            try:
                await self.open(locks)
                await self.grow_or_log()
                break
            except StorageError as error:
                self.mark_not_ready(error)
            except Exception as error:  # no content of a file may stop the other disks
                _log.exception("unexpected error while disk %s was opened", self.name)
                self.mark_not_ready(error)
            tried.set()
            await asyncio.sleep(RETRY_INTERVAL_S)
        self._opening = None
        tried.set()

    async def open_or_retry(self, locks: Locks) -> None:
        """Open the disk. If that fails, continue to try, and raise the error."""
        try:
            await self.open(locks)
        except Exception as error:
            self.mark_not_ready(error)
            self.start_opening(locks)
            raise

    async def open(self, locks: Locks | None = None) -> None:
        """Open the store and let commands use it. Raises StorageError."""
        opening = OpenOptions(self.store is None, self._is_exchanging, self._accepted_bytes, locks)
        store = await self.place.open(opening)
        self.store = store
        self._take(ProbeResult(store.size_bytes))
        self.unit.take_store(store, settings_of(self.config, store))
        if self.why_not_ready is not None:
            self.why_not_ready = None
            log_event(_log, logging.WARNING, "disk_back", disk=self.name)

    def mark_not_ready(self, error: Exception) -> None:
        """Let all commands fail. Logs each reason once."""
        reason = str(error) or repr(error)
        if self.why_not_ready == reason:
            return
        self.why_not_ready = reason
        self._end_backup(reason)
        fault = error.fault if isinstance(error, StorageError) else StorageFault.INVALID
        store = AbsentStore(reason, like=self.unit.store, fault=fault)
        self.unit.take_store(store, self.unit.settings)
        log_event(
            _log,
            logging.ERROR,
            "disk_not_ready",
            disk=self.name,
            path=self.path or self.config.path,
            reason=reason,
            hint="the disk will be served when the other process ends"
            if fault is StorageFault.BUSY
            else "the disk will be served when it can be opened; after a change of the config,"
            " reload it",
        )

    @property
    def problem(self) -> str | None:
        """Why the disk does not work, or why its data is in danger. None: all is well."""
        if self.why_not_ready is not None:
            return self.why_not_ready
        if self.unit.reservations.lost:
            return "its reservations are lost"
        return "its file was moved, replaced or deleted" if self.is_file_lost else None

    # Change

    def image(self) -> Path | None:
        """The file that gets the snapshots. None: there is none. Blocking. Raises StorageError."""
        return self.place.image(is_open=self.why_not_ready is None)

    async def resize(self, size_bytes: int) -> None:
        """Change the size of the disk. Raises StorageError.

        If the disk is not ready because its file was cut to this size, it is served again.
        """
        if not self.unit.store.is_ready:
            await self._accept(size_bytes)
        before_bytes = self.unit.store.size_bytes
        if size_bytes != before_bytes:
            # The smaller size is valid if the server is killed meanwhile.
            await self.place.remember_size(min(size_bytes, before_bytes))
            try:
                await self.unit.resize(size_bytes)
            finally:
                await self.place.remember_size(self.unit.store.size_bytes)
        self._note_size()

    def _note_size(self) -> None:
        """The size was changed by a command, which also writes it to the config file."""
        config = self.config
        if config.size_bytes is not None:
            config = config.model_copy(update={"size_bytes": self.unit.store.size_bytes})
        self.configure(config, self.whole)

    async def accept_device(self, *, dry_run: bool = False) -> str:
        """Serve the device that is there now, although it was another one before. Says which one.

        `dry_run`: only say it. Raises StorageError, also if it cannot be opened for another reason.
        """
        device = await run_in_thread(partial(self.place.accept_device, dry_run=dry_run))
        if not self.unit.store.is_ready and not dry_run:
            await self._open_now()
        return device

    @property
    def was_extended(self) -> bool:
        """Whether its medium has become larger, and no size in the config forbids to use that."""
        store, size_bytes = self.unit.store, self._medium_bytes
        wants_all = self.config.size_bytes is None and size_bytes != self._refused_bytes
        return wants_all and store.is_ready and size_bytes > store.size_bytes

    async def grow(self) -> None:
        """Make the disk as large as the config says, or else as its medium. Raises StorageError."""
        wanted_bytes = self._accepted_bytes or self.config.size_bytes or self._medium_bytes
        if self.unit.store.is_ready and self.unit.store.size_bytes < wanted_bytes:
            self._refused_bytes = wanted_bytes
            await self.resize(wanted_bytes)
            self._refused_bytes = 0
            log_event(_log, logging.INFO, "resized", disk=self.name, size_bytes=wanted_bytes)

    async def grow_or_log(self) -> None:
        try:
            await self.grow()
        except StorageError as error:
            log_event(_log, logging.ERROR, "disk_not_grown", disk=self.name, reason=error)

    async def _accept(self, size_bytes: int) -> None:
        """Try to open the disk now, also if its file was cut to this size. Raises StorageError."""
        self._accepted_bytes = size_bytes
        try:
            await self._open_now()
        finally:
            self._accepted_bytes = None

    async def _open_now(self) -> None:
        """Try again at once. Raises StorageError."""
        if self._opening is not None:
            self._opening.cancel()
        self.start_opening()
        await self.first_attempt()
        if not self.unit.store.is_ready:
            raise StorageError(StorageFault.GONE, self.why_not_ready or "is being opened")

    async def exchange(self, change: Callable[[Locks], object]) -> None:
        """Close the file, let `change` work on it in a thread, and open it again.

        The caller must hold the commands of the disk (`TaskSet.hold`). The file stays locked for
        all but `change`, which gets the locks. If `change` fails, the disk is opened all the same.
        If it cannot be opened, it is not ready. Raises what `change` raises, and StorageError.
        """
        await run_in_thread(self.image)  # raises if the file was replaced
        self._is_exchanging = True
        try:
            with Locks() as locks:  # or another server that waits for the lock would get it
                await self._exchange(change, locks)
        finally:
            self._is_exchanging = False

    async def _exchange(self, change: Callable[[Locks], object], locks: Locks) -> None:
        await self.stop_opening()
        try:
            await run_in_thread(partial(self.place.keep_locked, self.unit.store, locks))
            self._end_backup("a command has changed its file meanwhile")
            await self.unit.store.close()
            await run_in_thread(partial(change, locks))
        finally:
            await self.open_or_retry(locks)
            self._note_size()

    def _end_backup(self, reason: str) -> None:
        """Its content of the instant of a backup will be lost."""
        if isinstance(self.unit.store, BeforeWrites):
            self.unit.store.lose(reason)

    # Watch

    def _take(self, found: ProbeResult) -> None:
        """Keep what a look has found (see there)."""
        self._medium_bytes = found.size_bytes - found.size_bytes % self.config.block_size
        self.allocated_bytes, self.available_bytes = found.allocated_bytes, found.available_bytes
        self.device = found.device
        self.is_file_lost, self.is_replaced = found.is_lost, found.is_replaced
        self.used_here = found.used_here

    def check_file(self) -> None:
        """Find out what has become of the content meanwhile. Blocking. Logs if it is lost."""
        if self.store is None or self._is_exchanging or self.why_not_ready is not None:
            return
        was_lost = self.is_file_lost
        self._take(self.place.look(self.store))
        if self.is_file_lost and not was_lost:
            log_event(
                _log,
                logging.ERROR,
                "disk_file_lost",
                disk=self.name,
                path=self.path,
                hint="the file was moved, replaced or deleted, and hosts still write to the old"
                " one: move it back, or copy the data from a host before the server stops; to serve"
                " another file that is there now, reload the config",
            )
        elif was_lost and not self.is_file_lost:
            log_event(_log, logging.WARNING, "disk_file_back", disk=self.name, path=self.path)

    def check_space(self) -> None:
        """Warn hosts of a thin disk if `check_file` has found little space."""
        if self.store is not None and not self._is_exchanging:
            self.free_space.found(self.config, self.available_bytes, self.allocated_bytes)

    # Close

    async def stop_opening(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.gather(self._opening, return_exceptions=True)

    async def end(self) -> None:
        """Close the disk when its last writes have ended."""
        await self.stop_opening()
        await self.unit.tasks.ended([one for one in self.unit.tasks.begun() if one.row.writes])
        await self.close()

    async def close(self) -> None:
        """Flush and close. An error is logged. Idempotent."""
        self._end_backup("it was closed meanwhile")
        store, self.store = self.store, None
        if store is not None:
            try:
                await store.close()
            except (StorageError, OSError) as error:
                log_event(_log, logging.ERROR, "disk_close_failed", disk=self.name, reason=error)


def settings_of(config: DiskConfig, store: BackingStore) -> DiskSettings:
    """What commands must know of the config of a disk."""
    prefers_bytes = min(store.capabilities.physical_block_bytes, MAX_PHYSICAL_BLOCK_BYTES)
    return DiskSettings(
        block_size=config.block_size,
        physical_block_size=config.physical_block_size or max(config.block_size, prefers_bytes),
        read_only=config.read_only,
        write_cache=config.write_cache,
        thin=config.thin,
        removable=config.removable,
        copy_offload=config.copy_offload,
        space_warning_bytes=warning_bytes(config, store.size_bytes),
        multi_writer=config.multi_writer,
    )
