"""The fast path: READ and WRITE without a `Task`, a coroutine or a lock.

`execute` is the entire path of such a command through a logical unit. It first checks for anything
that would make the command special, such as a reservation conflict, a unit attention or a reason
for the slow path. If it finds one, it has done nothing, and `device_server.execute` runs the
command instead. That also reports all errors.
"""

from collections.abc import Sequence
from struct import Struct
from time import time
from typing import Protocol

from ..storage.base import Buffer
from .task import Nexus

_READ_10, _READ_16, _WRITE_10, _WRITE_16 = 0x28, 0x88, 0x2A, 0x8A
_PERIPHERAL_LUNS = 0x00FF << 48  # peripheral device addressing

# CDBs: operation code, flags (FUA and others), LBA, blocks, group number and control
_decode_10 = Struct(">BBIBHB").unpack_from
_decode_16 = Struct(">BBQIBB").unpack_from


class DataInMemory(Protocol):
    """The transport's buffers for data-in."""

    def allocate(self, length: int) -> memoryview:
        """Return a buffer that is valid until it has been sent."""
        ...

    def take_back(self, length: int) -> None:
        """Free the buffer that was allocated last."""
        ...


def execute(
    nexus: Nexus, lun: int, cdb: bytes, length: int, data: Sequence[Buffer], memory: DataInMemory
) -> Buffer | None:
    """Read `length` bytes, or write `data`. Return the data-in, or None for the slow path."""
    opcode = cdb[0]
    if opcode == (_WRITE_10 if data else _READ_10):
        _, flags, lba, group, blocks, control = _decode_10(cdb)
    elif opcode == (_WRITE_16 if data else _READ_16):
        _, flags, lba, blocks, group, control = _decode_16(cdb)
    else:
        return None
    lu = nexus.luns.get(lun >> 48)
    if (
        lu is None
        or lu.slow_path
        or lun & ~_PERIPHERAL_LUNS
        or flags | group | control
        or blocks * lu.block_size != length
        or not 0 < blocks <= lu.read_at_once_blocks
        or lba + blocks > lu.block_count
        or nexus.in_doubt
        or ((pending := lu.attentions.pending) and nexus in pending)
        or ((allowed := lu.unrestricted) is not None and nexus.key not in allowed)
    ):
        return None
    statistics = lu.statistics
    into: Buffer = b""
    try:
        if not data:
            into = memory.allocate(length)
            if not lu.store.read_now(lba * lu.block_size, into):
                memory.take_back(length)
                return None
            statistics.read_commands += 1
            statistics.read_bytes += length
        elif (
            lu.read_only
            or lu.mode.software_write_protect
            or not lu.mode.write_cache_enabled
            or nexus.initiator_name is not lu.writing_hosts.last
            or not lu.store.write_now(lba * lu.block_size, data)
        ):
            return None
        else:
            lu.failover_watch.last_write_s = time()
            statistics.write_commands += 1
            statistics.write_bytes += length
    except Exception:
        return None
    statistics.commands += 1
    return into
