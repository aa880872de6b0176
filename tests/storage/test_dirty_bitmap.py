"""The literal shifts and masks of the write path agree with the constants of `dirty_bitmap`.

If they did not, an incremental backup would miss changed data.
"""

from itertools import product

from pyiscsi_target.storage.dirty_bitmap import (
    BLOCK_BYTES,
    BLOCK_CHUNKS,
    CHUNK_BYTES,
    PAGE_BLOCKS,
    DirtyBitmap,
    chunks,
)
from pyiscsi_target.storage.tracking_store import TrackingStore
from tests.support.storage.store import MemoryStore

SECTOR_BYTES = 512
PAGE_SPAN_BYTES = PAGE_BLOCKS * BLOCK_BYTES
BOUNDARIES = (CHUNK_BYTES, BLOCK_BYTES, PAGE_SPAN_BYTES, 3 * PAGE_SPAN_BYTES)
OFFSETS = (0, *BOUNDARIES, *(boundary - SECTOR_BYTES for boundary in BOUNDARIES))
LENGTHS = (SECTOR_BYTES, 2 * SECTOR_BYTES, CHUNK_BYTES, CHUNK_BYTES + SECTOR_BYTES)


class Discarding(MemoryStore):
    def write_now(self, offset_bytes, data):
        return True


def dirty_chunks(bitmap):
    return [
        block * BLOCK_CHUNKS + chunk
        for block in bitmap.blocks()
        for chunk in chunks(bitmap.mask(block))
    ]


def test_literal_shifts_mark_the_chunks_that_the_constants_define():
    inner = Discarding(BLOCK_BYTES)
    for offset, length in product(OFFSETS, LENGTHS):
        first, last = offset // CHUNK_BYTES, (offset + length - 1) // CHUNK_BYTES
        bitmap, store = DirtyBitmap(), TrackingStore(inner)

        bitmap.mark(offset, length)
        store.write_now(offset, (bytes(length),))

        assert dirty_chunks(bitmap) == [*range(first, last + 1)]
        assert dirty_chunks(store.changes) == [*range(first, last + 1)]
