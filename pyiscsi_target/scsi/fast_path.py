"""The usual READ and WRITE: what hosts send most, answered without a `Task`.

This is the whole way of such a command through a logical unit. It looks for everything that could
make the command special: a reservation, a unit attention, a limit, a write in the way. If there is
anything, nothing has happened yet, and `device_server.execute` runs the command instead. That also
reports all errors.

`read` and `write` both spell out their checks, because a shared function would be one more call for
each command.
"""

from collections.abc import Callable, Sequence
from struct import Struct
from time import time

from ..storage.base import Buffer
from .commands.read_write import FUA
from .logical_unit import LogicalUnit
from .task import Nexus

_READ_10, _READ_16, _WRITE_10, _WRITE_16 = 0x28, 0x88, 0x2A, 0x8A
_USUAL_LUNS = 0x00FF << 48  # peripheral device addressing

# CDBs: operation code, flags (FUA and others), LBA, blocks, group number and control
_decode_10 = Struct(">BBIBHB").unpack_from
_decode_16 = Struct(">BBQIBB").unpack_from

COLD = memoryview(b"")
DONE, UNFLUSHED = 1, 2


def read(
    nexus: Nexus, lun: int, cdb: bytes, expected: int, allocate: Callable[[int], memoryview]
) -> memoryview | None:
    """Read `expected` bytes from memory or the page cache into a buffer of `allocate`.

    None: this is no usual READ. COLD: it is one, but has to wait for the disk, or there was an
    error; the buffer is not needed.
    """
    opcode = cdb[0]
    if opcode == _READ_10:
        _, flags, lba, group, blocks, control = _decode_10(cdb)
    elif opcode == _READ_16:
        _, flags, lba, blocks, group, control = _decode_16(cdb)
    else:
        return None
    lu: LogicalUnit | None = nexus.luns.get(lun >> 48)
    if (
        lu is None
        or lun & ~_USUAL_LUNS
        or flags | group | control
        or blocks * lu.block_size != expected
        or not 0 < blocks <= lu.read_at_once_blocks
        or lba + blocks > lu.block_count
        or nexus.in_doubt
        or lu.not_ready
        or lu.tasks.barriers
        or lu.ranges.exclusive_count
        or ((pending := lu.attentions.pending) and nexus in pending)
        or ((allowed := lu.unrestricted) is not None and nexus.key not in allowed)
    ):
        return None
    into = allocate(expected)
    try:
        if not lu.store.read_now(lba * lu.block_size, into):
            return COLD
    except Exception:
        return COLD
    statistics = lu.statistics
    statistics.commands += 1
    statistics.read_commands += 1
    statistics.read_bytes += expected
    return into


def write(nexus: Nexus, lun: int, cdb: bytes, data: Sequence[Buffer], expected: int) -> int:
    """Write `expected` bytes to memory or the page cache.

    Returns DONE, or UNFLUSHED if the data must be on the medium before the answer (`unflushed`). 0:
    this is no usual WRITE, it has to wait for the disk, or there was an error.
    """
    opcode = cdb[0]
    if opcode == _WRITE_10:
        _, flags, lba, group, blocks, control = _decode_10(cdb)
    elif opcode == _WRITE_16:
        _, flags, lba, blocks, group, control = _decode_16(cdb)
    else:
        return 0
    lu: LogicalUnit | None = nexus.luns.get(lun >> 48)
    if (
        lu is None
        or lun & ~_USUAL_LUNS
        or flags & ~FUA | group | control
        or blocks * lu.block_size != expected
        or not 0 < blocks <= lu.maximum_transfer_blocks
        or lba + blocks > lu.block_count
        or nexus.in_doubt
        or lu.not_ready
        or lu.tasks.barriers
        or lu.ranges.exclusive_count
        or ((pending := lu.attentions.pending) and nexus in pending)
        or ((allowed := lu.unrestricted) is not None and nexus.key not in allowed)
        or lu.read_only
        or lu.mode.software_write_protect
        or nexus.initiator_name is not lu.writing_hosts.last
        or len(data) != 1
        or len(data[0]) != expected
    ):
        return 0
    must_flush = flags or not lu.mode.write_cache_enabled
    if must_flush and not lu.tasks.places.has_room(lu.store):
        return 0
    write_now = lu.store.write_before_flush if must_flush else lu.store.write_now
    try:
        if not write_now(lba * lu.block_size, data):
            return 0
    except Exception:
        return 0
    lu.failover_watch.last_write_s = time()
    statistics = lu.statistics
    statistics.commands += 1
    statistics.write_commands += 1
    statistics.write_bytes += expected
    return UNFLUSHED if must_flush else DONE
