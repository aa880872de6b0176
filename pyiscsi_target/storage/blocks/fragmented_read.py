"""Reads a range whose sectors are scattered over the layers of a chain, with one wait per file.

The lowest layer that is needed fills the buffer with one read, which includes the sectors that
other layers hide. Their fragments then replace those sectors.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack

from ..base import BackingStore, StorageError
from .buffers import fill_zeroes
from .content import read_into
from .image_file import FileRead, ImageFile
from .layout import Layer

# Up to this size, a read has few fragments, and is faster if it fetches them one by one.
UNBATCHED_BYTES_MAX = 64 << 10
_SET_BITS = re.compile("11*")  # a run of ones; this pattern is faster than "1+"


async def read_fragmented(top: BackingStore, offset_bytes: int, into: memoryview) -> None:
    """Fill all of `into`, with zeroes beyond the end of `top`. Raises StorageError."""
    sector_bytes = top.capabilities.logical_block_bytes
    with ExitStack() as in_use:
        read = _Read(offset_bytes, into, sector_bytes, in_use)
        layer = top
        while read.clip_to(layer) and isinstance(layer, Layer) and layer.parent is not None:
            start, end = read.span()
            while (own := layer.own_sectors(offset_bytes + start, end - start)) is None:
                await layer.load(offset_bytes + start, end - start)
            if own.bit_count() * sector_bytes >= end - start:
                break
            read.locate_fragments(layer, own << start // sector_bytes)
            layer = layer.parent
        await read.read_rest(layer)
        await read.read_fragments()


class _Read:
    """The state of one read as it goes down the chain.

    Sets of sectors are bit masks, in which bit 0 is the first sector of `into`.
    """

    def __init__(
        self, offset_bytes: int, into: memoryview, sector_bytes: int, in_use: ExitStack
    ) -> None:
        self._offset_bytes = offset_bytes
        self._into = into
        self._sector_bytes = sector_bytes
        self._in_use = in_use
        self._missing = self._sectors(len(into))  # the sectors that no layer has supplied yet
        self._zeroes = 0
        self._fragments: list[tuple[ImageFile, list[FileRead]]] = []

    def _sectors(self, length_bytes: int) -> int:
        """Return the bit mask of the sectors in the first `length_bytes` of the read."""
        return (1 << -(-length_bytes // self._sector_bytes)) - 1

    def _ranges(self, sectors: int) -> Iterator[tuple[int, int]]:
        """Yield (start, end) in bytes of each run of sectors in a bit mask."""
        digits = f"{sectors:b}"[::-1]
        for run in _SET_BITS.finditer(digits):
            yield run.start() * self._sector_bytes, run.end() * self._sector_bytes

    def _start_of(self, sectors: int) -> int:
        """Return the offset in bytes of the first sector in a bit mask."""
        return ((sectors & -sectors).bit_length() - 1) * self._sector_bytes

    def span(self) -> tuple[int, int]:
        """Return the start in bytes of the first missing sector, and the end of the last."""
        end_bytes = self._missing.bit_length() * self._sector_bytes
        return self._start_of(self._missing), min(end_bytes, len(self._into))

    def clip_to(self, layer: BackingStore) -> bool:
        """Treat missing sectors past the layer's end as zeroes, and return whether any remain."""
        inside_bytes = max(0, layer.size_bytes - self._offset_bytes)
        if inside_bytes < len(self._into):
            inside = self._sectors(inside_bytes)
            self._zeroes |= self._missing & ~inside
            self._missing &= inside
        return self._missing != 0

    def locate_fragments(self, layer: Layer, own: int) -> None:
        """Plan the reads of the missing sectors that a child layer holds (the bit mask `own`).

        Their blocks are marked as in use, so that their space is not reused meanwhile.
        """
        visible = own & self._missing
        self._missing ^= visible
        reads: list[FileRead] = []
        while visible:
            first = self._start_of(visible)
            block, within = divmod(self._offset_bytes + first, layer.block_bytes)
            block_end = min(first + layer.block_bytes - within, len(self._into))
            in_block = visible & self._sectors(block_end)
            visible ^= in_block
            if at := layer.file_offset_of(self._offset_bytes + first):
                self._in_use.enter_context(layer.in_use.using(block))
                for start, end in self._ranges(in_block):
                    reads.append((at + start - first, self._into[start:end]))
            else:
                self._zeroes |= in_block
        if reads:
            self._fragments.append((layer.file, reads))

    async def read_rest(self, layer: BackingStore) -> None:
        """Read all missing sectors from the layer."""
        if not self._missing:
            return
        start, end = self.span()
        try:
            await read_into(layer, self._offset_bytes + start, self._into[start:end])
        # Retry with only the missing sectors, because a bad sector may be hidden by another layer.
        except StorageError:
            ranges = [*self._ranges(self._missing)]
            if len(ranges) == 1:
                raise
            for start, end in ranges:
                await read_into(layer, self._offset_bytes + start, self._into[start:end])

    async def read_fragments(self) -> None:
        """Read the sectors that `locate_fragments` has found, and fill in the zeroed ones."""
        for start, end in self._ranges(self._zeroes):
            fill_zeroes(self._into[start:end])
        # Try every read once before waiting for any. Each cache miss starts reading in the
        # background, so the reads overlap.
        started = [(file, _cache_misses(file, reads)) for file, reads in self._fragments]
        for file, reads in started:
            if misses := _cache_misses(file, reads):
                await file.read_each(misses)


def _cache_misses(file: ImageFile, reads: list[FileRead]) -> list[FileRead]:
    """Complete those `reads` that need not block, and return the remaining ones."""
    return [read for read in reads if not file.read_now(*read)]
