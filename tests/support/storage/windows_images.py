"""Images with the layouts of five files that Windows wrote, but with generated data and IDs.

`fixed.vhd`, `dynamic.vhd`, `fixed.vhdx` and `dynamic.vhdx` are test data of
github.com/fox-it/dissect.hypervisor. `vhdx-log-replay.vhdx` is a test resource of
github.com/umjammer/vavi-nio-file-discutils. The fixed VHD has the same layout as ours. The others
differ from ours as follows.

The dynamic VHD:

- Unused BAT entries pad the table up to 4 KiB into the file, so the first block starts 4 KiB later.
- A gap precedes the footer, so that the size of the file is a multiple of 4 KiB.

All VHDX files:

- The creator is Windows, and the headers have been updated several times.
- The disk ID is the last metadata item, and a copy of its entry follows the end of the table.
- The sequence numbers of the log do not start at 1, and need more than 32 bits.
- A closed log does not end with an empty entry. Its first entry is empty, and has the final size.

The fixed VHDX has blocks of 2 MiB with a log of 1 MiB, and a log entry with the metadata table. In
the dynamic ones, the data sectors of an older log follow the last entry.

The VHDX whose log must be replayed:

- The BAT in the file is empty, so only the log leads to the data.
- Four entries write the same BAT sector, and the last one's tail excludes the first two of them.
- Blocks that were never allocated have the state ZERO.
"""

import random
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from uuid import UUID, uuid4

from pyiscsi_target.storage.vhd import format as vhd
from pyiscsi_target.storage.vhdx import format as vhdx
from pyiscsi_target.storage.vhdx.log_entry import build_entry
from tests.support.storage.images import GIB, KIB, MIB

PAGE_BYTES = 4 * KIB
Pieces = dict[int, bytes]  # data by its offset


@dataclass(frozen=True)
class Layout:
    """The structures of an image file, and the locations of its blocks."""

    disk_bytes: int
    block_bytes: int
    block_offsets: Mapping[int, int]  # where the data of each allocated block is in the file
    file_bytes: int
    structures: Pieces

    def create(self, path: Path) -> Pieces:
        """Write a sparse file, and return the first and last page of each block by disk offset.

        These pages are random in allocated blocks. The rest of the disk is zeroes.
        """
        source = random.Random(1)
        pieces = dict(self.structures)
        pages = {}
        for block, start in enumerate(range(0, self.disk_bytes, self.block_bytes)):
            length_bytes = min(self.block_bytes, self.disk_bytes - start)
            for offset in (0, length_bytes - PAGE_BYTES):
                page = bytes(PAGE_BYTES)
                if block in self.block_offsets:
                    page = source.randbytes(PAGE_BYTES)
                    pieces[self.block_offsets[block] + offset] = page
                pages[start + offset] = page
        with path.open("wb") as file:
            file.truncate(self.file_bytes)
            for offset, data in pieces.items():
                file.seek(offset)
                file.write(data)
        return pages


# VHD

_VHD_BYTES = 10 * MIB


def _vhd_footer(disk_type: vhd.DiskType, data_offset: int, time_stamp: int) -> bytes:
    """The geometry covers 12 sectors less than the disk."""
    footer = vhd.Footer(
        data_offset=data_offset,
        time_stamp=time_stamp,
        creator_application=b"win ",
        creator_version=0x000A_0000,
        creator_host=b"Wi2k",
        original_size=_VHD_BYTES,
        current_size=_VHD_BYTES,
        cylinders=301,
        heads=4,
        sectors_per_track=17,
        disk_type=disk_type,
        unique_id=uuid4().bytes,
    )
    return footer.pack()


def fixed_vhd() -> Layout:
    footer = _vhd_footer(vhd.DiskType.FIXED, vhd.NO_OFFSET, time_stamp=638_382_933)
    return Layout(_VHD_BYTES, _VHD_BYTES, {0: 0}, _VHD_BYTES + len(footer), {_VHD_BYTES: footer})


def dynamic_vhd() -> Layout:
    block_offsets = {0: 0x2000, 3: 0x20_3000, 1: 0x40_4000}
    file_bytes = 0x60_5000
    footer = _vhd_footer(vhd.DiskType.DYNAMIC, 512, time_stamp=638_382_991)
    header = vhd.Header(table_offset=1536, max_table_entries=5, block_size=2 * MIB)
    structures = {0: footer, 512: header.pack(), file_bytes - len(footer): footer}
    table = bytearray(b"\xff" * (PAGE_BYTES - header.table_offset))
    for block, data_offset in block_offsets.items():
        bitmap_offset = data_offset - vhd.SECTOR
        structures[bitmap_offset] = b"\xff" * vhd.SECTOR
        struct.pack_into(">I", table, 4 * block, bitmap_offset // vhd.SECTOR)
    structures[header.table_offset] = bytes(table)
    return Layout(_VHD_BYTES, header.block_size, block_offsets, file_bytes, structures)


# VHDX

_LOG_OFFSET = MIB
_METADATA_OFFSET = 2 * MIB
_BAT_OFFSET = 3 * MIB
_OLDER_LOG_BYTES = 72 * KIB
_ZERO, _FULLY_PRESENT = 2, 6  # block states


class _LogEntry(NamedTuple):
    tail: int
    flushed_file_bytes: int
    last_file_bytes: int
    sectors: Pieces


def _header_section(build: int, first_sequence_number: int, log_guid: UUID) -> Pieces:
    creator = f"Microsoft Windows 10.0.{build}.0"
    pieces = {0: vhdx.FileIdentifier(creator.encode("utf-16-le")).pack()}
    file_write_guid = uuid4()
    data_write_guid = uuid4()
    for number, offset in enumerate(vhdx.HEADER_OFFSETS, first_sequence_number):
        header = vhdx.Header(
            sequence_number=number,
            file_write_guid=file_write_guid,
            data_write_guid=data_write_guid,
            log_guid=log_guid,
            log_version=0,
            version=1,
            log_length=MIB,
            log_offset=_LOG_OFFSET,
        )
        pieces[offset] = vhdx.sealed(header.pack())
    regions = vhdx.RegionTableHeader(2).pack()
    regions += vhdx.RegionEntry(vhdx.BAT_REGION, _BAT_OFFSET, MIB).pack()
    regions += vhdx.RegionEntry(vhdx.METADATA_REGION, _METADATA_OFFSET, MIB).pack()
    for offset in vhdx.REGION_TABLE_OFFSETS:
        pieces[offset] = vhdx.sealed(regions.ljust(vhdx.REGION_TABLE_BYTES, b"\0"))
    return pieces


def _metadata(disk_bytes: int, block_bytes: int, file_flags: int = 0) -> bytes:
    of_disk = vhdx.IS_VIRTUAL_DISK | vhdx.IS_REQUIRED
    items = (
        (vhdx.FILE_PARAMETERS_ITEM, vhdx.IS_REQUIRED, struct.pack("<II", block_bytes, file_flags)),
        (vhdx.DISK_SIZE_ITEM, of_disk, struct.pack("<Q", disk_bytes)),
        (vhdx.LOGICAL_SECTOR_ITEM, of_disk, struct.pack("<I", 512)),
        (vhdx.PHYSICAL_SECTOR_ITEM, of_disk, struct.pack("<I", 4096)),
        (vhdx.DISK_ID_ITEM, of_disk, uuid4().bytes_le),
    )
    entries = []
    values = b""
    for item_id, flags, value in items:
        offset = vhdx.METADATA_TABLE_BYTES + len(values)
        entries.append(vhdx.MetadataEntry(item_id, offset, len(value), flags).pack())
        values += value
    table = vhdx.MetadataTableHeader(len(entries)).pack() + b"".join(entries)
    table += entries[-1]
    return table.ljust(vhdx.METADATA_TABLE_BYTES, b"\0") + values


def _bat(block_offsets: Mapping[int, int], zero_blocks: Iterable[int] = ()) -> Pieces:
    """Return the first sector of the BAT."""
    sector = bytearray(PAGE_BYTES)
    for block, offset in block_offsets.items():
        struct.pack_into("<Q", sector, 8 * block, offset | _FULLY_PRESENT)
    for block in zero_blocks:
        struct.pack_into("<Q", sector, 8 * block, _ZERO)
    return {_BAT_OFFSET: bytes(sector)}


def _log(log_guid: UUID, first_sequence_number: int, entries: Iterable[_LogEntry]) -> bytes:
    log = b""
    for number, entry in enumerate(entries, first_sequence_number):
        header = vhdx.LogEntryHeader(
            entry_length=(1 + len(entry.sectors)) * PAGE_BYTES,
            tail=entry.tail,
            sequence_number=number,
            descriptor_count=len(entry.sectors),
            log_guid=log_guid,
            flushed_file_offset=entry.flushed_file_bytes,
            last_file_offset=entry.last_file_bytes,
        )
        log += build_entry(header, entry.sectors)
    return log


def _closed_log(first_sequence_number: int, file_bytes: int, sectors: Pieces) -> bytes:
    entries = (
        _LogEntry(0, file_bytes, file_bytes, {}),
        _LogEntry(4 * KIB, 4 * MIB, file_bytes, sectors),
    )
    return _log(uuid4(), first_sequence_number, entries)


def _over_older_log(log: bytes, older_sequence_number: int) -> bytes:
    """Append the data sectors of an older log's entry whose start `log` has overwritten."""
    high, low = divmod(older_sequence_number, 1 << 32)
    sector = struct.pack("<4sI4084xI", b"data", high, low)
    return log + sector * ((_OLDER_LOG_BYTES - len(log)) // PAGE_BYTES)


def fixed_vhdx() -> Layout:
    disk_bytes = 10 * MIB
    block_bytes = 2 * MIB
    file_bytes = 14 * MIB
    block_offsets = dict(enumerate(range(4 * MIB, file_bytes, block_bytes)))
    metadata = _metadata(disk_bytes, block_bytes, vhdx.LEAVE_BLOCK_ALLOCATED)
    logged = _bat(block_offsets)
    for offset in range(0, vhdx.METADATA_TABLE_BYTES, PAGE_BYTES):
        logged[_METADATA_OFFSET + offset] = metadata[offset : offset + PAGE_BYTES]
    structures = {
        **_header_section(build=18363, first_sequence_number=6, log_guid=vhdx.NO_GUID),
        _LOG_OFFSET: _closed_log(0x2D96_96B2_7BFF_C2CB, file_bytes, logged),
        _METADATA_OFFSET: metadata,
        **_bat(block_offsets),
    }
    return Layout(disk_bytes, block_bytes, block_offsets, file_bytes, structures)


def dynamic_vhdx() -> Layout:
    disk_bytes = 10 * MIB
    block_bytes = 32 * MIB
    file_bytes = 36 * MIB
    block_offsets = {0: 4 * MIB}
    log = _closed_log(0x2663_CB3C_3163_0A0B, file_bytes, _bat(block_offsets))
    structures = {
        **_header_section(build=18363, first_sequence_number=14, log_guid=vhdx.NO_GUID),
        _LOG_OFFSET: _over_older_log(log, 0x540C_B5B0_45B7_E51C),
        _METADATA_OFFSET: _metadata(disk_bytes, block_bytes),
        **_bat(block_offsets),
    }
    return Layout(disk_bytes, block_bytes, block_offsets, file_bytes, structures)


def vhdx_with_log_to_replay() -> Layout:
    block_bytes = 32 * MIB
    file_bytes = 36 * MIB
    block_offsets = {0: 4 * MIB}
    entries = (
        _LogEntry(0, 4 * MIB, 4 * MIB, {}),
        _LogEntry(4 * KIB, 4 * MIB, 4 * MIB, _bat({}, zero_blocks=[0])),
        _LogEntry(4 * KIB, 4 * MIB, 4 * MIB, _bat({}, zero_blocks=[0, 31])),
        _LogEntry(4 * KIB, 4 * MIB, file_bytes, _bat(block_offsets, zero_blocks=[31])),
        _LogEntry(20 * KIB, file_bytes, file_bytes, _bat(block_offsets, zero_blocks=[3, 9, 31])),
    )
    log_guid = uuid4()
    log = _log(log_guid, 0x011C_A264_063F_E553, entries)
    structures = {
        **_header_section(build=15063, first_sequence_number=8, log_guid=log_guid),
        _LOG_OFFSET: _over_older_log(log, 0x7748_A923_483B_EF1C),
        _METADATA_OFFSET: _metadata(GIB, block_bytes),
    }
    return Layout(GIB, block_bytes, block_offsets, file_bytes, structures)


LAYOUTS = {
    "vhdx-log-replay.vhdx": vhdx_with_log_to_replay,
    "dynamic.vhd": dynamic_vhd,
    "dynamic.vhdx": dynamic_vhdx,
    "fixed.vhdx": fixed_vhdx,
    "fixed.vhd": fixed_vhd,
}
