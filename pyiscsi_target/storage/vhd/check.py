"""Check an open dynamic or differencing VHD for damage and unused space."""

from collections.abc import AsyncIterator

from ..base import Finding, Fix
from ..blocks.buffers import all_zero
from ..blocks.content import CHUNK_BYTES
from .format import FOOTER_BYTES, SECTOR, DiskType
from .layout import free_offsets
from .tables import Tables, clear_runs

FOOTER_MISSING = (
    "the footer at the end of the file is missing: the image was not closed cleanly, or it is an"
    " incomplete copy; if it is a copy, copy it again"
)


async def findings(tables: Tables) -> list[Finding]:
    """Return the problems that did not prevent opening the image. Raises StorageError."""
    found: list[Finding] = []
    if tables.layout.footer_offset is None:
        text = "the footer is damaged, but its copy at the start of the file is intact"
        if tables.layout.footer_missing:
            text = FOOTER_MISSING
        found.append(Finding(text, Fix.REPAIR))
    if not tables.layout.copy_intact:
        text = "the footer copy at the start of the file is damaged, but the footer is intact"
        found.append(Finding(text, Fix.REPAIR))
    unused = len(free_offsets(tables.layout, tables.file.size_bytes - FOOTER_BYTES))
    if unused:
        text = f"the file has unused space for {unused} blocks of {tables.block_bytes} bytes"
        found.append(Finding(text, Fix.COMPACT))
    if tables.layout.table_follows_blocks:
        text = (
            "the block table follows data blocks, as after a resize; XenServer rejects such files"
        )
        found.append(Finding(text, Fix.COMPACT))
    if tables.footer.disk_type == DiskType.DYNAMIC:
        found += [finding async for finding in _hidden_data(tables)]
    return found


async def _hidden_data(tables: Tables) -> AsyncIterator[Finding]:
    """Yield a finding for each block that has data in sectors that are marked as unused.

    Those sectors read as zeroes here, but QEMU ignores the bitmap and returns the data.
    """
    for block in tables.blocks_in_file():
        if block * tables.block_bytes >= tables.disk_bytes:
            continue
        bitmap = await tables.read_bitmap(block)
        for first, end in clear_runs(bitmap, 0, tables.sectors(block)):
            if not await _is_zero_in_file(tables, block, first, end):
                yield Finding(
                    f"block {block} has data in sectors that its bitmap marks as unused:"
                    " pyiscsi-target reads them as zeroes, but other programs may not",
                    Fix.NONE,
                )
                break


async def _is_zero_in_file(tables: Tables, block: int, first: int, end: int) -> bool:
    """Whether the file has only zeroes in these sectors of the block."""
    start, stop = (tables.data_offset(block) + sector * SECTOR for sector in (first, end))
    for at in range(start, stop, CHUNK_BYTES):
        data = bytearray(min(CHUNK_BYTES, stop - at))
        await tables.file.read(at, memoryview(data))
        if not all_zero((data,)):
            return False
    return True
