"""Disks with distinct identifiers, and EXTENDED COPY commands for them."""

from pyiscsi_target.scsi.commands.extended_copy import BLOCKS, BY_DESIGNATOR, CSCD, HEADER, SEGMENT
from pyiscsi_target.scsi.identifiers import Identity
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.reservations import NOTHING, State
from pyiscsi_target.scsi.settings import DiskSettings
from tests.support.storage.logical_unit import make_disk

BINARY, NAA = 1, 3


def make_named_disk(
    number: int, settings: DiskSettings | None = None, reservations: State = NOTHING
) -> LogicalUnit:
    """Like `make_disk`, but the name and identifiers are derived from `number`."""
    lu = make_disk(settings, reservations=reservations)
    lu.name = f"disk{number}"
    lu.identity = Identity.from_seed(number)
    return lu


def named(naa: bytes) -> bytes:
    """Return the CSCD descriptor of the disk with this NAA designator."""
    return CSCD.pack(BY_DESIGNATOR, 0, BINARY, NAA, len(naa), naa)


def segment(
    first: int, to: int, blocks: int, *, source: int = 0, destination: int = 1, flags: int = 0
) -> bytes:
    """Return a block-to-block segment. `source` and `destination` index the CSCD list."""
    return SEGMENT.pack(BLOCKS, flags, 24, source, destination, blocks, first, to)


def copy_list(cscds: list[bytes], segments: list[bytes], identifier: int = 1) -> bytes:
    """Return a parameter list as QEMU sends it."""
    lengths = sum(map(len, cscds)), sum(map(len, segments))
    return b"".join((HEADER.pack(identifier, 0x10, *lengths, 0), *cscds, *segments))


def extended_copy(data: bytes) -> bytes:
    """Return the CDB for a parameter list."""
    return b"\x83" + bytes(9) + len(data).to_bytes(4, "big") + bytes(2)
