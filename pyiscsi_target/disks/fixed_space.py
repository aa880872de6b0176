"""Keeps the space of a fixed raw or VHD image allocated when it is expanded or restored.

A fixed VHDX does that itself. A raw file or a fixed VHD may just as well be sparse, so the config
decides: a disk is fixed if it has `kind = "fixed"`, or if it has `thin = false` and its image is
fully allocated.

A requested expansion allocates first, and fails if it cannot. A start, a merge or a restore must
work on a full drive, so it allocates last, and only if there is room. Where the file system cannot
preallocate, only the free space is checked, because writing zeroes could take hours.
"""

import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from ..log import log_event
from ..scsi.logical_unit import LogicalUnit
from ..storage.base import BackingStore, StorageError
from ..storage.file.allocation import space_used
from ..storage.file.errors import mapped_errors
from ..storage.kept_layers import image_chain
from ..storage.raw import RawStore
from ..storage.space import Reserves, SpacePlan
from ..storage.vhdx.disk import VhdxDisk
from ..util.files import exists, is_file
from ..util.threads import run_in_thread
from .backends.base import Backend
from .tracking.change_tracker import layers

_log = logging.getLogger(__name__)


class FixedSpace:
    """Keeps one disk's image allocated during one operation. Does nothing unless it is fixed."""

    def __init__(self, unit: LogicalUnit, plan: SpacePlan | None, start_bytes: int) -> None:
        self._unit = unit
        self._plan = plan  # None if the disk is not fixed
        self._start_bytes = start_bytes  # the disk's size before the operation

    @classmethod
    async def of(
        cls, backend: Backend, unit: LogicalUnit, reserves: Reserves | None = None
    ) -> FixedSpace:
        """Create a `FixedSpace` for a disk, before an operation changes its image."""
        image = _flat_image(unit.store)
        plan = None
        if backend.config.kind == "fixed" or not backend.config.thin:
            with suppress(StorageError):  # if the drive has failed, the operation will report it
                plan = await run_in_thread(partial(_plan_if_fixed, backend, image, reserves or {}))
        return cls(unit, plan, image.size_bytes if image else 0)

    def is_fixed(self, store: BackingStore) -> bool:
        """Return whether expanding the disk allocates the added space. This covers VHDX too."""
        image = next(image_chain(store), None)
        if isinstance(image, VhdxDisk):
            return image.metadata.leave_block_allocated
        return self._image(store) is not None

    async def check_expansion(self, store: BackingStore, size_bytes: int) -> None:
        """Raise StorageError if the drive has no room for an expansion to this size."""
        if image := self._image(store):
            await self._require_room(image, self._start_bytes, size_bytes)

    @asynccontextmanager
    async def expanding(self, store: BackingStore, size_bytes: int) -> AsyncIterator[None]:
        """Allocate the space that the `with` block will add to the disk. Raises StorageError."""
        image = self._image(store)
        if image is None or size_bytes <= self._start_bytes:
            yield
            return
        await self.check_expansion(store, size_bytes)
        try:
            await image.file.reserve(self._start_bytes, size_bytes - self._start_bytes)
            yield
        except StorageError:
            # Free the space that was reserved beyond the end of the file, by truncating the file to
            # its current size.
            with suppress(StorageError):
                await image.file.set_size(await run_in_thread(image.file.measure_blocking))
            raise

    async def allocate(self, store: BackingStore, *, is_replaced: bool = False) -> None:
        """Allocate what the operation has added, or all of a replaced image. Logs a failure."""
        image = self._image(store)
        start_bytes = 0 if is_replaced else self._start_bytes
        if image is None or image.size_bytes <= start_bytes:
            return
        try:
            await self._require_room(image, start_bytes, image.size_bytes)
            await image.file.reserve(start_bytes, image.size_bytes - start_bytes)
            flush = self._unit.flush if store is self._unit.store else image.flush
            await flush()
        except StorageError as error:
            hint = "the disk works, but its writes will fail if the drive fills up"
            log_event(
                _log,
                logging.WARNING,
                "disk_not_allocated",
                disk=self._unit.name,
                reason=error,
                hint=hint,
            )

    def _image(self, store: BackingStore) -> RawStore | None:
        return None if self._plan is None else _flat_image(store)

    async def _require_room(self, image: RawStore, start_bytes: int, end_bytes: int) -> None:
        assert self._plan is not None
        used_bytes = await run_in_thread(partial(_used_bytes, image))
        need_bytes = end_bytes - max(start_bytes, used_bytes)
        await run_in_thread(partial(self._plan.require, need_bytes, is_data=False))


def _flat_image(store: BackingStore) -> RawStore | None:
    """Return the bottom layer of a store if it is a writable raw image or fixed VHD, or None.

    During a merge, that layer is the parent that is being written to.
    """
    *_, root = layers(store)
    if isinstance(root, RawStore) and not root.capabilities.read_only:
        return root
    return None


def _plan_if_fixed(
    backend: Backend, image: RawStore | None, reserves: Reserves
) -> SpacePlan | None:
    path = backend.path
    if path is None or (exists(path) and not is_file(path)):
        return None
    is_allocated = image is not None and _used_bytes(image) >= image.size_bytes
    if backend.config.kind != "fixed" and not is_allocated:
        return None
    # `temporary` lets the plan use some of the space that must normally stay free. Otherwise, a
    # restore on a full drive could not reallocate the space that it has just freed.
    return SpacePlan(path, "a fixed image", reserves, advice="free some space").temporary()


def _used_bytes(image: RawStore) -> int:
    path = Path(image.file.name)
    with mapped_errors(path):
        return space_used(path, os.stat(image.locked_fd or path))
