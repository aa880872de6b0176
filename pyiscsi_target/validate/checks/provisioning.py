"""Checks of thin provisioning and copy offload, for targets that support them.

Windows reads each VPD page separately, so the pages must be consistent with each other.
"""

import struct

from .. import requests
from ..check import Area, Importance
from ..cluster import SCRATCH_BLOCKS, Cluster
from ..gates import disk, free_disk, no_attentions, thin_disk, writes
from ..outcome import Failed, Skipped
from ..vpd import BLOCK_LIMITS, PROVISIONING, page_if_listed

area = Area("Thin provisioning and copy offload")

_THIRD_PARTY_COPY = 0x8F
_LBPU = 0x80
_TYPE_MASK, _FULL = 0x07, 0
_UNMAP_LIMITS = slice(16, 24)  # UNMAP's maximum LBA count and descriptor count in page B0h
_STATUS_HEADER_LENGTH = 8
_3PC = 0x08

# SPC-5, Third-party Copy VPD page: descriptor types, and the ODX commands
_ROD_TOKEN_LIMITS, _SUPPORTED_COMMANDS = 0x0000, 0x0001
_ODX_COMMANDS = {
    (0x83, 0x10): "POPULATE TOKEN",
    (0x83, 0x11): "WRITE USING TOKEN",
    (0x84, 0x07): "RECEIVE ROD TOKEN INFORMATION",
}


@area.check("SBC-4, Logical block provisioning management", disk, importance=Importance.RECOMMENDED)
async def thin(cluster: Cluster) -> str:
    """Thin provisioning is reported consistently.

    READ CAPACITY(16) agrees with pages B0h and B2h, so Windows recognizes a thin disk and can unmap
    blocks.
    """
    capacity = await cluster.first.capacity()
    page = await page_if_listed(cluster.first, PROVISIONING)
    unmaps = _supports_unmap(page)
    if not capacity.thin:
        if unmaps:
            raise Failed("LBPU=1 in page B2h, but LBPME=0", "LBPME=1, or LBPU=0")
        raise Skipped("the disk is fully provisioned (LBPME=0)")
    if page is None or len(page) < 3:
        raise Failed("LBPME=1, but no page B2h", "page B2h, which Windows needs")
    kind = page[2] & _TYPE_MASK
    if kind == _FULL:
        raise Failed("LBPME=1, but provisioning type 0", "type 1 or 2 in page B2h")
    if unmaps:
        await _expect_unmap_limits(cluster)
    return f"LBPME=1, provisioning type {kind}, LBPU={unmaps:d}, LBPRZ={capacity.reads_zeroes:d}"


def _supports_unmap(provisioning: bytes | None) -> bool:
    return provisioning is not None and len(provisioning) >= 2 and bool(provisioning[1] & _LBPU)


async def _expect_unmap_limits(cluster: Cluster) -> None:
    page = await page_if_listed(cluster.first, BLOCK_LIMITS)
    if page is None or len(page) < _UNMAP_LIMITS.stop:
        raise Failed("LBPU=1, but no UNMAP limits in page B0h", "limits above zero")
    blocks, descriptors = struct.unpack(">II", page[_UNMAP_LIMITS])
    if not blocks or not descriptors:
        raise Failed(
            f"LBPU=1, but UNMAP is limited to {blocks} blocks and {descriptors} ranges",
            "limits above zero",
        )


@area.check(
    "SBC-4, GET LBA STATUS command", no_attentions, thin_disk, importance=Importance.RECOMMENDED
)
async def lba_status(cluster: Cluster) -> str:
    """GET LBA STATUS works.

    Initiators can find out which blocks are mapped.
    """
    wanted = cluster.disk.scratch_lba
    data = (await cluster.first.good(requests.get_lba_status(wanted))).data
    if len(data) < _STATUS_HEADER_LENGTH + 16:
        raise Failed(f"{len(data)} bytes", f"a descriptor for LBA {wanted}")
    lba, count, status = struct.unpack_from(">QIB", data, _STATUS_HEADER_LENGTH)
    if not lba <= wanted < lba + count:
        raise Failed(f"a descriptor of {count} blocks from LBA {lba}", f"one with LBA {wanted}")
    return f"LBA {wanted}: provisioning status {status & 0x0F}"


@area.check("SBC-4, UNMAP command", free_disk, writes, thin_disk)
async def unmap(cluster: Cluster) -> str:
    """UNMAP changes only the blocks in its range.

    The space of deleted files is reclaimed without affecting other data.
    """
    if not _supports_unmap(await page_if_listed(cluster.first, PROVISIONING)):
        raise Skipped("UNMAP is not supported (LBPU=0)")
    disk = cluster.disk
    await cluster.write_scratch(cluster.first, b"\xa5" * (SCRATCH_BLOCKS * disk.block_size))
    written = await cluster.read_scratch(cluster.first)
    neighbours = await _read_neighbours(cluster)
    await cluster.first.good(requests.unmap((disk.scratch_lba, SCRATCH_BLOCKS)))
    left = await cluster.read_scratch(cluster.members[1])
    if await _read_neighbours(cluster) != neighbours:
        raise Failed("blocks outside the range changed", "only the range is unmapped")
    if not any(left):
        return "the blocks read as zeroes"
    if left != written and disk.reads_zeroes:
        raise Failed("the blocks contain neither zeroes nor the written data", "LBPRZ=1: zeroes")
    return "accepted; the range is smaller than the disk's unmap granularity"


async def _read_neighbours(cluster: Cluster) -> list[bytes]:
    """Read the blocks before and after the scratch blocks."""
    disk = cluster.disk
    return [
        (await cluster.first.good(requests.read(lba, 1, disk.block_size))).data
        for lba in (disk.scratch_lba - 1, disk.scratch_lba + SCRATCH_BLOCKS)
        if 0 <= lba < disk.block_count
    ]


@area.check("SPC-5, Third-party Copy VPD page", disk, importance=Importance.RECOMMENDED)
async def odx(cluster: Cluster) -> str:
    """Copy offload (ODX) is complete if it is advertised.

    Windows can offload copies to the target instead of falling back to reads and writes.
    """
    page = await page_if_listed(cluster.first, _THIRD_PARTY_COPY)
    if page is None:
        raise Skipped("ODX is not supported (page 8Fh is not listed)")
    inquiry = (await cluster.first.good(requests.inquiry())).data
    if len(inquiry) < 6 or not inquiry[5] & _3PC:
        raise Failed("page 8Fh is listed, but 3PC=0 in INQUIRY", "3PC=1")
    found = _descriptors(page)
    commands = _supported_commands(found.get(_SUPPORTED_COMMANDS, b""))
    if _ROD_TOKEN_LIMITS not in found:
        if commands.isdisjoint(_ODX_COMMANDS):
            raise Skipped("ODX is not supported (page 8Fh is for EXTENDED COPY)")
        raise Failed("no block device ROD token limits", "descriptor 0000h, which Windows needs")
    if missing := [name for code, name in _ODX_COMMANDS.items() if code not in commands]:
        raise Failed(f"missing {', '.join(missing)}", "all three ODX commands")
    return f"{len(found)} descriptors, all ODX commands"


def _descriptors(page: bytes) -> dict[int, bytes]:
    """Return the third-party copy descriptors by type. Raises Failed."""
    found: dict[int, bytes] = {}
    offset = 0
    while offset < len(page):
        if len(page) - offset < 4:
            raise Failed("page 8Fh ends within a descriptor", "complete descriptors")
        kind, length = struct.unpack_from(">HH", page, offset)
        end = offset + 4 + length
        if end > len(page):
            raise Failed(f"descriptor {kind:04X}h overruns page 8Fh", "complete descriptors")
        found[kind] = page[offset + 4 : end]
        offset = end
    return found


def _supported_commands(descriptor: bytes) -> set[tuple[int, int]]:
    """Return operation codes with service actions (SPC-5, Supported Commands descriptor)."""
    found: set[tuple[int, int]] = set()
    listed = descriptor[1 : 1 + descriptor[0]] if descriptor else b""
    while len(listed) >= 2:
        opcode, count = listed[:2]
        found.update((opcode, action) for action in listed[2 : 2 + count])
        listed = listed[2 + count :]
    return found
