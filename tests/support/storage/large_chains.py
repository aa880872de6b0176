"""Chains with large tables and almost no data."""

import asyncio
from pathlib import Path

from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx.disk import VhdxDisk
from pyiscsi_target.storage.vhdx.format import BITMAP_BYTES, BlockState


def large_chain(image: Path, size_bytes: int, snapshots: int) -> None:
    """Create an image with the snapshots "0", "1" and so on. Needs a thread without an event loop.

    In a VHDX, each snapshot has half of its blocks allocated, as holes.
    """
    create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, size_bytes))
    for number in range(snapshots):
        asyncio.run(_use(image, number))
        take_snapshot(image, str(number))


async def _use(image: Path, number: int) -> None:
    async with open_image(image, read_only=False) as disk:
        if isinstance(disk, VhdxDisk):
            await disk.begin_merge()
            tables, blocks = disk.tables, range(number % 2, len(disk.table), 2)
            start = await tables.space.take(len(blocks) * disk.block_bytes)
            values = {block: start + at * disk.block_bytes for at, block in enumerate(blocks)}
            bitmaps = {}
            if disk.parent is not None:  # as after scattered writes
                values = {b: ~(at | BlockState.PARTIALLY_PRESENT) for b, at in values.items()}
                for chunk in range(tables.bat.geometry.chunk_count):
                    bitmaps[chunk] = await tables.space.take(BITMAP_BYTES)
            await tables.change(values, bitmaps)
        await disk.write(number * 4096, [bytes([number + 1]) * 4096])
