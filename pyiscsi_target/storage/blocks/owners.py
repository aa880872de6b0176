"""Finds the image in a chain of parents that holds a range, without asking each one in turn.

For each 2 MiB window of the disk that has been read, the map lists the layers that have sectors in
it, nearest first, with a bit for each sector. Building that list costs less than one read through
all layers, however fragmented they are, so the map can simply be emptied when it is full.

The map names layers, not file offsets. It therefore stays valid while a layer is merged into its
parent, which changes only sectors that the layer hides.
"""

from typing import cast

from ..base import BackingStore, OnComplete
from .buffers import fill_zeroes
from .fragmented_read import UNBATCHED_BYTES_MAX, read_fragmented
from .layout import Layer

_WINDOW_SHIFT = 21
_WINDOW_BYTES = 1 << _WINDOW_SHIFT
_MEMORY_BYTES_MAX = 16 << 20
# The approximate memory that the map needs for each window, and for each layer that a window lists.
_ENTRY_BYTES = 160

Owner = BackingStore | None
"""The layer that holds a range, or None if the range is beyond the end of a layer and so zero."""


class OwnerMap:
    """Reads from `parent` and its ancestors. Without a parent, everything reads as zeroes."""

    def __init__(self, parent: BackingStore | None) -> None:
        self._layers: list[BackingStore] = []
        while parent is not None:
            self._layers.append(parent)
            parent = getattr(parent, "parent", None)
        sector_bytes = self._layers[0].capabilities.logical_block_bytes if self._layers else 1
        self._shift = sector_bytes.bit_length() - 1
        self._only = self._layers[0] if len(self._layers) == 1 else None
        self._windows: dict[int, list[tuple[int, Owner]]] = {}
        self._memory_bytes = 0

    def next_run_now(self, offset_bytes: int, length_bytes: int) -> tuple[Owner, int]:
        """Return the layer that holds the start of the range, and for how many bytes it does.

        If that number is 0, the owner is unknown until the layers have loaded their metadata.
        """
        if (only := self._only) is not None and offset_bytes + length_bytes <= only.size_bytes:
            return only, length_bytes
        window, start = offset_bytes >> _WINDOW_SHIFT, offset_bytes & (_WINDOW_BYTES - 1)
        if window not in self._windows and not self._add(window):
            return None, 0
        shift = self._shift
        length_bytes = min(length_bytes, _WINDOW_BYTES - start)
        first, wanted = start >> shift, (1 << -(-length_bytes >> shift)) - 1
        for sectors, layer in self._windows[window]:
            if own := sectors >> first & wanted:
                if own & 1:
                    count = (own ^ (own + 1)).bit_length() - 1
                    return layer, min(length_bytes, count << shift)
                wanted = (own & -own) - 1  # the run ends where this layer's sectors begin
        return None, length_bytes

    def _add(self, window: int) -> bool:
        """Add a window to the map, or return False if a layer has not loaded its metadata."""
        offset, found = window << _WINDOW_SHIFT, list[tuple[int, Owner]]()
        for layer in self._layers:
            length = max(0, min(_WINDOW_BYTES, layer.size_bytes - offset))
            if length < _WINDOW_BYTES:
                found.append((-1 << (length >> self._shift), None))
            is_base = layer is self._layers[-1]
            sectors = -1 if is_base else cast(Layer, layer).own_sectors(offset, length)
            if sectors is None:
                return False
            if sectors:
                found.append((sectors, layer))
        if self._memory_bytes > _MEMORY_BYTES_MAX:
            self._windows.clear()
            self._memory_bytes = 0
        self._windows[window] = found
        self._memory_bytes += _ENTRY_BYTES * (1 + len(found))
        self._memory_bytes += sum(sectors.bit_length() for sectors, _ in found) // 8
        return True

    async def next_run(self, offset_bytes: int, length_bytes: int) -> tuple[Owner, int]:
        """Return the layer that holds the start of the range, and for how many bytes it does.

        Metadata is loaded if necessary. Raises StorageError.
        """
        while True:
            layer, length = self.next_run_now(offset_bytes, length_bytes)
            if length:
                return layer, length
            for child in self._layers[:-1]:
                await cast(Layer, child).load(offset_bytes & -_WINDOW_BYTES, _WINDOW_BYTES)

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        """See `BackingStore.read_now`."""
        while into:
            layer, length = self.next_run_now(offset_bytes, len(into))
            if not length:
                return False
            if layer is None:
                fill_zeroes(into[:length])
            elif length == len(into):
                return layer.read_now(offset_bytes, into)
            elif len(into) > UNBATCHED_BYTES_MAX or not layer.read_now(offset_bytes, into[:length]):
                return False
            offset_bytes, into = offset_bytes + length, into[length:]
        return True

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        """See `BackingStore.submit_read`. One layer must own the whole range."""
        layer, length = self.next_run_now(offset_bytes, length_bytes)
        return (
            layer is not None
            and length == length_bytes
            and layer.submit_read(offset_bytes, length_bytes, on_complete, token)
        )

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        """Fill all of `into`. Raises StorageError."""
        while into:
            layer, length = await self.next_run(offset_bytes, len(into))
            if layer is None:
                fill_zeroes(into[:length])
            elif len(into) > UNBATCHED_BYTES_MAX and length < len(into):
                await read_fragmented(self._layers[0], offset_bytes, into)
                return
            elif not layer.read_now(offset_bytes, into[:length]):
                await layer.read(offset_bytes, into[:length])
            offset_bytes, into = offset_bytes + length, into[length:]
