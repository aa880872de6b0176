"""All block commands, compared with a bytearray as the model of a disk.

Random commands run against a store that completes inline or asynchronously. In sequence, they must
give the same results as the model. Concurrent exclusive commands must be serializable.
"""

import asyncio
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.identifiers import Identity
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status, Task
from tests.support.storage.logical_unit import SEED, make_nexus
from tests.support.storage.store import MemoryStore

BLOCK = 512
BLOCKS = 24
ONE = make_nexus("one")


@dataclass(frozen=True)
class Command:
    """A command's kind, its blocks, and the seed byte of its data."""

    kind: str
    lba: int
    blocks: int
    fill: int
    variant: int


commands = st.builds(
    Command,
    kind=st.deferred(lambda: st.sampled_from(sorted(KINDS))),
    lba=st.integers(0, BLOCKS + 1),
    blocks=st.integers(0, 9),
    fill=st.integers(0, 3),
    variant=st.integers(0, 3),
)


def pattern(command, blocks):
    """Return blocks with few distinct values, so that some comparisons succeed."""
    return b"".join(bytes([command.fill + n % 2]) * BLOCK for n in range(blocks))


def extent_cdb(opcodes, command, flags=0):
    """Build the 10-, 12- or 16-byte CDB that the variant selects."""
    opcode = bytes.fromhex(opcodes)[command.variant % 3 if len(opcodes) == 6 else 0]
    lba, blocks = command.lba, command.blocks
    group = opcode >> 5
    if group == 5:
        return struct.pack(">BBIIxx4x", opcode, flags, lba, blocks)
    if group == 4:
        return struct.pack(">BBQIxx", opcode, flags, lba, blocks)
    return struct.pack(">BBIxHx6x", opcode, flags, lba, blocks)


# One function per kind of command. It returns the CDB, the data-out, and a step that applies the
# command to the model and returns the expected data-in and sense code.

Expected = tuple[bytes, Asc | None]
Step = Callable[[bytearray], Expected]
OUT_OF_RANGE = Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE


def fits(command):
    return command.lba + command.blocks <= BLOCKS


def span(command):
    return slice(command.lba * BLOCK, (command.lba + command.blocks) * BLOCK)


def read(command):
    def step(model):
        return (bytes(model[span(command)]), None) if fits(command) else (b"", OUT_OF_RANGE)

    return extent_cdb("28a888", command, 0x08 if command.fill == 3 else 0), b"", step


def write(command):
    """The data may be half a block short or long."""
    data = pattern(command, command.blocks)
    sent = data + bytes(256) if command.variant == 3 else data[: len(data) - 256 * command.fill]

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        used = min(len(sent), len(data))
        if used % BLOCK:
            return b"", Asc.INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT
        model[command.lba * BLOCK : command.lba * BLOCK + used] = data[:used]
        return b"", None

    return extent_cdb("2aaa8a", command, 0x08 if command.fill == 3 else 0), sent, step


def write_and_verify(command):
    data = pattern(command, command.blocks)

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        model[span(command)] = data
        return b"", None

    return extent_cdb("2eae8e", command, 0x02 if command.fill % 2 else 0), data, step


def verify(command):
    one_block = command.fill == 0
    data = bytes(BLOCK) if one_block else pattern(command, command.blocks)

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        expected = data * command.blocks if one_block else data
        same = bytes(model[span(command)]) == expected
        return b"", None if same else Asc.MISCOMPARE_DURING_VERIFY_OPERATION

    return extent_cdb("2faf8f", command, 0x06 if one_block else 0x02), data, step


def write_same(command):
    no_data = command.variant == 3
    flags = (0x08 if command.variant % 2 else 0) | (0x01 if no_data else 0)
    data = b"" if no_data else bytes([command.fill]) * BLOCK

    def step(model):
        blocks = command.blocks or BLOCKS - command.lba  # zero means to the end
        if not fits(command) or blocks <= 0:
            return b"", OUT_OF_RANGE
        start = command.lba * BLOCK
        model[start : start + blocks * BLOCK] = (data or bytes(BLOCK)) * blocks
        return b"", None

    return extent_cdb("93" if no_data or command.fill else "41", command, flags), data, step


def unmap(command):
    descriptor = struct.pack(">QI4x", command.lba, command.blocks)
    data = struct.pack(">HH4x", 22, 16) + descriptor

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        model[span(command)] = bytes(command.blocks * BLOCK)
        return b"", None

    return bytes.fromhex("42 00 00000000 00 0018 00 000000000000"), data, step


def compare_and_write(command):
    expected, new = pattern(command, command.blocks), bytes([7]) * command.blocks * BLOCK

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        if model[span(command)] != expected:
            return b"", Asc.MISCOMPARE_DURING_VERIFY_OPERATION
        model[span(command)] = new
        return b"", None

    cdb = struct.pack(">BBQ3xBxx", 0x89, 0, command.lba, command.blocks)
    return cdb, expected + new, step


def orwrite(command):
    data = pattern(command, command.blocks)

    def step(model):
        if not fits(command):
            return b"", OUT_OF_RANGE
        old = model[span(command)]
        model[span(command)] = bytes(a | b for a, b in zip(old, data, strict=True))
        return b"", None

    return extent_cdb("8b", command), data, step


KINDS: dict[str, Callable[[Command], tuple[bytes, bytes, Step]]] = {
    "read": read,
    "write": write,
    "write and verify": write_and_verify,
    "verify": verify,
    "write same": write_same,
    "unmap": unmap,
    "compare and write": compare_and_write,
    "orwrite": orwrite,
}


def make_disk(now, write_cache, store_class=MemoryStore):
    store = store_class(BLOCKS * BLOCK)
    store.slow = () if now else {"read", "write"}
    disk_settings = DiskSettings(write_cache=write_cache)
    return LogicalUnit("model", store, Identity.from_seed(SEED), disk_settings), store


def check(result, expected, command):
    data, asc = expected
    if asc is not None:
        assert result.status == Status.CHECK_CONDITION, command
        assert Asc((result.sense[12], result.sense[13])) is asc, command
    else:
        assert result.status == Status.GOOD, (command, result.sense.hex())
        assert bytes(result.data or b"") == data, command


@given(st.lists(commands, min_size=1, max_size=25), st.booleans(), st.booleans())
def test_sequential_commands_match_the_model(script, now, write_cache):
    lu, store = make_disk(now, write_cache)
    model = bytearray(BLOCKS * BLOCK)

    async def run_script():
        for command in script:
            cdb, data, step = KINDS[command.kind](command)
            half = len(data) // 3
            task = Task(ONE, 0, cdb.ljust(16, b"\0"), [data[:half], data[half:]])
            outcome = execute(lu, task)
            result = outcome if isinstance(outcome, Result) else await outcome
            check(result, step(model), command)
            assert store.content == model, command
        assert not lu.tasks.unfinished
        assert not lu.ranges.conflicts(0, BLOCKS, True)

    asyncio.run(run_script())


# Concurrent COMPARE AND WRITE and ORWRITE must match some serial order.
exclusive = st.builds(
    Command,
    kind=st.sampled_from(["compare and write", "orwrite"]),
    lba=st.integers(0, 3),
    blocks=st.integers(1, 4),
    fill=st.integers(0, 2),
    variant=st.just(0),
)


class YieldingStore(MemoryStore):
    """Yields to other tasks after each block of a read or write."""

    async def read(self, offset_bytes, into):
        for start in range(0, len(into), BLOCK):
            await super().read(offset_bytes + start, into[start : start + BLOCK])
            await asyncio.sleep(0)

    async def write(self, offset_bytes, data, *, durable=False):
        joined = b"".join(data)
        for start in range(0, len(joined), BLOCK):
            await super().write(offset_bytes + start, [joined[start : start + BLOCK]])
            await asyncio.sleep(0)


def outcomes(order):
    """Return the content and each command's sense code if the commands run in this order."""
    model = bytearray(BLOCKS * BLOCK)
    codes = {id(command): KINDS[command.kind](command)[2](model)[1] for command in order}
    return bytes(model), codes


@pytest.mark.slow
@given(st.lists(exclusive, min_size=2, max_size=4))
def test_concurrent_exclusive_commands_are_serializable(script):
    lu, store = make_disk(False, True, YieldingStore)

    async def run_script():
        pending = []
        for command in script:
            cdb, data, _ = KINDS[command.kind](command)
            outcome = execute(lu, Task(ONE, 0, cdb, [data]))
            assert not isinstance(outcome, Result)
            pending.append(asyncio.ensure_future(outcome))
        return list(await asyncio.gather(*pending))

    script = [replace(command) for command in script]  # make equal commands distinct
    results = asyncio.run(run_script())
    seen = {
        id(command): Asc((result.sense[12], result.sense[13])) if result.sense else None
        for command, result in zip(script, results, strict=True)
    }
    assert (bytes(store.content), seen) in [outcomes(order) for order in permutations(script)]
