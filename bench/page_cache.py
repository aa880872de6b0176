"""Fill the page cache as a host does.

How the cache was filled determines the size of its folios, and on ext4, a small write to a large
folio takes several times as long. The benchmark therefore never reads an image itself.
"""

import asyncio
import random
from collections.abc import Iterator

from pyiscsi_target.client import Session, parse_url
from pyiscsi_target.storage.file.engine.page_cache import DEEP_QUEUE
from tests.support.storage.images import KIB

_READ_BYTES = 64 * KIB  # an extent of SQL Server
_DEPTH = DEEP_QUEUE - 1  # with a deeper queue, most of this server's misses would bypass the cache
_TIMEOUT_S = 60


def fill_cache(url: str) -> None:
    """Read a whole disk through its server, in random order, as a database warms up."""
    asyncio.run(_read_disk(url))


async def _read_disk(url: str) -> None:
    disk = parse_url(url)

    async def read(lbas: Iterator[int]) -> None:
        for lba in lbas:
            await session.read(disk.lun, lba, min(blocks, capacity.block_count - lba))

    async with Session.connect(disk.portal, disk.target, timeout_s=_TIMEOUT_S) as session:
        await session.ready(disk.lun)
        await session.read(disk.lun, 0, 1)  # after a restore, a host is stale until it does this
        capacity = await session.capacity(disk.lun)
        blocks = _READ_BYTES // capacity.block_size
        starts = range(0, capacity.block_count, blocks)
        lbas = iter(random.Random(1).sample(starts, len(starts)))
        await asyncio.gather(*(read(lbas) for _ in range(_DEPTH)))
