"""Decode the data that common commands return (SPC-5, SBC-4).

Every function checks the length fields against the actual data, and raises BadAnswer on a mismatch.
"""

import struct
from dataclasses import dataclass

from ..scsi.commands.capacity import CAPACITY_16
from .errors import BadAnswer
from .lun import decode_lun

_STANDARD_INQUIRY_MINIMUM = 36  # bytes (SPC-5 clause 6.6.2)
CAPACITY_LENGTH = CAPACITY_16.sizeof()  # bytes
_PAGE_HEADER = struct.Struct(">BBH")  # peripheral, page code, page length
_LUN_LIST_HEADER_LENGTH = 8
_LUN_LENGTH = 8


@dataclass(frozen=True, slots=True)
class Capacity:
    """The result of READ CAPACITY(16) (SBC-4 clause 5.21).

    A physical block contains 2 ** `physical_exponent` logical blocks. `thin` is LBPME,
    `reads_zeroes` is LBPRZ, and `raw` is the undecoded data.
    """

    block_count: int
    block_size: int
    physical_exponent: int
    lowest_aligned_lba: int
    thin: bool
    reads_zeroes: bool
    raw: bytes

    @property
    def size_bytes(self) -> int:
        """The size of the disk in bytes."""
        return self.block_count * self.block_size


def decode_capacity(raw: bytes) -> Capacity:
    """Decode READ CAPACITY(16) data. Old targets send 12 bytes; the rest is treated as zero."""
    if len(raw) < 12:
        raise BadAnswer(f"READ CAPACITY(16): short response ({len(raw)} bytes)")
    fields = CAPACITY_16.parse(raw.ljust(CAPACITY_LENGTH, b"\0"))
    flags = fields.flags
    if not fields.block_length:
        raise BadAnswer("READ CAPACITY(16): block length 0")
    return Capacity(
        fields.returned_lba + 1,
        fields.block_length,
        flags.logical_blocks_per_physical_block_exponent,
        flags.lowest_aligned_lba,
        flags.lbpme,
        flags.lbprz,
        raw,
    )


def lun_list_length(raw: bytes) -> int:
    """Return the full length of the REPORT LUNS data in bytes, even if `raw` is truncated."""
    if len(raw) < _LUN_LIST_HEADER_LENGTH:
        raise BadAnswer(f"REPORT LUNS: short response ({len(raw)} bytes)")
    return _LUN_LIST_HEADER_LENGTH + int.from_bytes(raw[:4], "big")


def decode_luns(raw: bytes) -> list[int]:
    """Decode REPORT LUNS data (SPC-5 clause 6.32)."""
    end = lun_list_length(raw)
    if end > len(raw) or end % _LUN_LENGTH:
        raise BadAnswer("REPORT LUNS: LUN LIST LENGTH does not match the list")
    luns = struct.unpack_from(f">{end // _LUN_LENGTH - 1}Q", raw, _LUN_LIST_HEADER_LENGTH)
    return [decode_lun(lun) for lun in luns]


def inquiry_length(raw: bytes) -> int:
    """Return the full length of the standard INQUIRY data in bytes, even if `raw` is truncated."""
    if len(raw) < _STANDARD_INQUIRY_MINIMUM:
        raise BadAnswer(
            f"INQUIRY: {len(raw)} bytes instead of at least {_STANDARD_INQUIRY_MINIMUM}"
        )
    return 5 + raw[4]


def page_length(raw: bytes, page: int) -> int:
    """Return the full length of a VPD page in bytes, even if `raw` is truncated."""
    if len(raw) < _PAGE_HEADER.size:
        raise BadAnswer(f"VPD page {page:02X}h: short response ({len(raw)} bytes)")
    _, code, length = _PAGE_HEADER.unpack_from(raw)
    if code != page:
        raise BadAnswer(f"VPD page {page:02X}h: the target sent page {code:02X}h")
    return _PAGE_HEADER.size + int(length)
