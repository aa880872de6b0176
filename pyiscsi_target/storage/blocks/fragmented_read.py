"""Reads a range whose sectors are scattered over the layers of a chain, with one wait per file.

The lowest layer that is needed fills the buffer with one read, which includes the sectors that
other layers hide. Their fragments then replace those sectors.
"""

from collections.abc import Iterator
from contextlib import ExitStack

from ..base import BackingStore, StorageError
from .buffers import fill_zeroes
from .content import read_into
from .image_file import FileRead, ImageFile
from .layout import Layer, Source, runs

INLINE_BYTES_MAX = 64 << 10  # up to this length, `read_now` fetches the fragments one by one


async def read_fragmented(top: BackingStore, offset_bytes: int, into: memoryview) -> None:
    """Fill all of `into`, with zeroes beyond the end of `top`. Raises StorageError."""
    with ExitStack() as in_use:
        read = _Read(offset_bytes, into, top.capabilities.logical_block_bytes, in_use)
        layer: BackingStore | None = top
        while read.clip_to(layer) and layer is not None:
            if not isinstance(layer, Layer) or (layer is not top and read.ends_in(layer)):
                await read.read_rest(layer)
                break
            await read.locate_fragments(layer)
            layer = layer.parent
        await read.read_fragments()


class _Read:
    """One read on its way down the chain. A set of sectors has bit 0 for the start of `into`."""

    def __init__(
        self, offset_bytes: int, into: memoryview, sector_bytes: int, in_use: ExitStack
    ) -> None:
        self._offset_bytes = offset_bytes
        self._into = into
        self._sector_bytes = sector_bytes
        self._in_use = in_use
        self._missing = self._sectors(len(into))  # those that no layer has supplied yet
        self._zeroes = 0
        self._fragments: list[tuple[ImageFile, list[FileRead]]] = []

    def _sectors(self, length_bytes: int) -> int:
        """Return the set of the sectors in the first `length_bytes`."""
        return (1 << -(-length_bytes // self._sector_bytes)) - 1

    def _ranges(self, sectors: int) -> Iterator[tuple[int, int]]:
        """Yield (start, end) in bytes of each run of the sectors."""
        start = 0
        for count, is_set in runs(sectors, sectors.bit_length()):
            end = start + count * self._sector_bytes
            if is_set:
                yield start, end
            start = end

    def _span(self) -> tuple[int, int]:
        """Return the start of the first missing sector in the buffer, and the end of the last."""
        first = (self._missing & -self._missing).bit_length() - 1
        end_bytes = self._missing.bit_length() * self._sector_bytes
        return first * self._sector_bytes, min(end_bytes, len(self._into))

    def clip_to(self, layer: BackingStore | None) -> bool:
        """Make the sectors beyond the layer's end zeroes, and return whether others are missing."""
        inside_bytes = 0 if layer is None else max(0, layer.size_bytes - self._offset_bytes)
        if inside_bytes < len(self._into):
            inside = self._sectors(inside_bytes)
            self._zeroes |= self._missing & ~inside
            self._missing &= inside
        return self._missing != 0

    def ends_in(self, layer: Layer) -> bool:
        """Return whether the layer is known to have the whole span of the missing sectors."""
        if layer.parent is None:
            return True
        start, end = self._span()
        own = layer.own_sectors(self._offset_bytes + start, end - start)
        return own == self._sectors(end - start)

    async def locate_fragments(self, layer: Layer) -> None:
        """Note where the layer has missing sectors, and keep their space from being reused."""
        reads: list[FileRead] = []
        position, end = self._span()
        while position < end:
            offset = self._offset_bytes + position
            pieces = await layer.next_pieces(offset, self._offset_bytes + end)
            self._in_use.enter_context(layer.in_use.using(offset // layer.block_bytes))
            for length, source, at in pieces:
                if source is not Source.PARENT:
                    first = position // self._sector_bytes
                    visible = self._missing >> first & self._sectors(length)
                    self._missing ^= visible << first
                    if source is Source.ZEROES:
                        self._zeroes |= visible << first
                    else:
                        part = self._into[position : position + length]
                        for start, stop in self._ranges(visible):
                            reads.append((at + start, part[start:stop]))
                position += length
        self._fragments.append((layer.file, reads))

    async def read_rest(self, layer: BackingStore) -> None:
        """Read all missing sectors from the layer."""
        start, end = self._span()
        try:
            await read_into(layer, self._offset_bytes + start, self._into[start:end])
        except StorageError:  # a bad sector does not matter if another layer hides it
            ranges = [*self._ranges(self._missing)]
            if len(ranges) == 1:
                raise
            for start, end in ranges:
                await read_into(layer, self._offset_bytes + start, self._into[start:end])

    async def read_fragments(self) -> None:
        """Fill in the sectors that were located."""
        for start, end in self._ranges(self._zeroes):
            fill_zeroes(self._into[start:end])
        # A cache miss starts reading in the background, so trying all first overlaps the reads.
        started = [(file, _cache_misses(file, reads)) for file, reads in self._fragments]
        for file, reads in started:
            if misses := _cache_misses(file, reads):
                await file.read_each(misses)


def _cache_misses(file: ImageFile, reads: list[FileRead]) -> list[FileRead]:
    """Make the reads that cannot block, and return the others."""
    return [read for read in reads if not file.read_now(*read)]
