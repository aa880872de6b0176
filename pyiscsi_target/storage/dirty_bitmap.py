"""Dirty bitmaps: which parts of a disk have changed.

A disk is divided into blocks of 1 MiB, and each block into 64 chunks of 16 KiB. A set of chunks in
one block is a 64-bit mask. Change tracking, copy-before-write and the checksums of backups all use
these units. Chunks are small because hosts scatter small writes: after 1% of a disk has changed in
random 4 KiB writes, 4% of its 16 KiB chunks are dirty, but 15% of its 64 KiB chunks.
"""

import re
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import compress

# `DirtyBitmap.mark` and `TrackingStore.write_now` repeat these sizes as literal shifts and masks,
# which saves each WRITE the lookups. tests/storage/test_dirty_bitmap.py checks that they agree.
CHUNK_BYTES = 1 << 14
BLOCK_BYTES = 1 << 20
BLOCK_CHUNKS = BLOCK_BYTES // CHUNK_BYTES
ALL_CHUNKS = (1 << BLOCK_CHUNKS) - 1

PAGE_BLOCKS = 1 << 12  # a page covers 4 GiB of the disk
PAGE_BYTES = PAGE_BLOCKS * 8

_ONES = re.compile("1+")


def block_masks(offset_bytes: int, length_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield (block, mask) for the chunks that a byte range touches."""
    chunk, end = offset_bytes // CHUNK_BYTES, -(-(offset_bytes + length_bytes) // CHUNK_BYTES)
    while chunk < end:
        block, first = divmod(chunk, BLOCK_CHUNKS)
        count = min(end - chunk, BLOCK_CHUNKS - first)
        yield block, ((1 << count) - 1) << first
        chunk += count


def runs(mask: int, length_bytes: int = BLOCK_BYTES) -> list[tuple[int, int]]:
    """Return the runs of a mask as (start, end) in bytes, within a block of `length_bytes`."""
    return [
        (start, min(run.end() * CHUNK_BYTES, length_bytes))
        for run in _ONES.finditer(bin(mask)[:1:-1])
        if (start := run.start() * CHUNK_BYTES) < length_bytes
    ]


def chunks(mask: int) -> Iterator[int]:
    """Yield the positions of the chunks in a mask, in ascending order."""
    while mask:
        lowest = mask & -mask
        yield lowest.bit_length() - 1
        mask ^= lowest


class DirtyBitmap:
    """A set of changed chunks of a disk.

    It takes 32 KiB of memory for each 4 GiB region of the disk that has any dirty chunk.
    """

    __slots__ = ("pages",)

    def __init__(self) -> None:
        self.pages: defaultdict[int, array[int]] = defaultdict(
            partial(array, "Q", bytes(PAGE_BYTES))
        )

    def mark(self, offset_bytes: int, length_bytes: int) -> None:
        """Add the chunks that a byte range touches."""
        block, first = offset_bytes >> 20, offset_bytes >> 14 & 63
        end = ((offset_bytes & 0xFFFFF) + length_bytes + 0x3FFF) >> 14
        if end <= BLOCK_CHUNKS:  # within one block, as most writes are
            self.pages[block >> 12][block & 0xFFF] |= (1 << end) - (1 << first)
            return
        for block, mask in block_masks(offset_bytes, length_bytes):
            self.add(block, mask)

    def add(self, block: int, mask: int) -> None:
        """Mark those chunks of a block as dirty whose bits are set in `mask`."""
        self.pages[block // PAGE_BLOCKS][block % PAGE_BLOCKS] |= mask

    def mask(self, block: int) -> int:
        """Return the dirty chunks of a block."""
        page = self.pages.get(block // PAGE_BLOCKS)
        return 0 if page is None else page[block % PAGE_BLOCKS]

    def blocks(self) -> Iterator[int]:
        """Yield the blocks that have dirty chunks, in ascending order."""
        for number in sorted(self.pages):
            first = number * PAGE_BLOCKS
            yield from compress(range(first, first + PAGE_BLOCKS), self.pages[number])

    def blocks_bytes(self) -> int:
        """Return the size of the blocks that have dirty chunks."""
        return sum(len(page) - page.count(0) for page in self.pages.values()) * BLOCK_BYTES

    def update(self, other: DirtyBitmap) -> None:
        """Add all chunks of another bitmap."""
        for number, page in other.pages.items():
            union = int.from_bytes(page) | int.from_bytes(self.pages[number])
            self.pages[number] = array("Q", union.to_bytes(PAGE_BYTES))

    def packed(self) -> Iterator[bytes]:
        """Yield each page of the bitmap, serialized with its number, in native byte order."""
        for number, page in self.pages.items():
            yield number.to_bytes(8) + page.tobytes()

    @classmethod
    def unpacked(cls, page_count: int, read: Callable[[int], bytes]) -> DirtyBitmap:
        """Read what `packed` has yielded. Raises ValueError if it is truncated."""
        bitmap = cls()
        for _ in range(page_count):
            if len(data := read(8 + PAGE_BYTES)) != 8 + PAGE_BYTES:
                raise ValueError("the bitmap is truncated")
            bitmap.pages[int.from_bytes(data[:8])] = array("Q", data[8:])
        return bitmap
