"""Which overlapping commands wait for each other, and in what order they run."""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi import limits
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.scheduling.task_set import Waiters
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status
from tests.support.storage.logical_unit import (
    make_disk_and_store,
    make_nexus,
    make_slow_disk,
    must_retry,
    settle,
    start,
    task_for,
)

BLOCK = 512
ONE, TWO = make_nexus("one"), make_nexus("two")
UNMAP_LIST = bytes.fromhex("0016 0010 00000000 0000000000000004 00000001 00000000")

# Commands for block 4, with their data-out
READERS = {
    "read": (read_16(4, 1), []),
    "verify": ("2f 00 00000004 00 0001 00", []),
}
WRITERS = {
    "write": (write_16(4, 1), [bytes(BLOCK)]),
    "write and verify": ("2e 02 00000004 00 0001 00", [bytes(BLOCK)]),
    "write same": ("41 00 00000004 00 0001 00", [b"s" * BLOCK]),
    "unmap": ("42 00 00000000 00 0018 00", [UNMAP_LIST]),
    "orwrite": ("8b 00 0000000000000004 00000001 00 00", [bytes(BLOCK)]),
}
COMMANDS = READERS | WRITERS


def read(lu, lba, blocks=1):
    return start(execute(lu, task_for(ONE, read_16(lba, blocks))))


def write(lu, lba, blocks=1, letter=b"w"):
    return start(execute(lu, task_for(ONE, write_16(lba, blocks), [letter * blocks * BLOCK])))


async def finish(store, *running):
    store.gate.set()
    results = await asyncio.gather(*running)
    assert {result.status for result in results} == {Status.GOOD}
    return results


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize("first", [read, write])
async def test_overlapping_commands_run_concurrently_only_if_both_read(first, name):
    lu, store = make_disk_and_store(DiskSettings(thin=True))
    store.slow = {first.__name__}
    store.gate.clear()
    running = first(lu, 0, 5)
    await settle()
    second = start(execute(lu, task_for(TWO, *COMMANDS[name])))
    await settle()
    assert len(store.log) == (2 if first is read and name in READERS else 1)
    await finish(store, running, second)
    assert not lu.ranges.locks


@pytest.mark.parametrize(
    ("held", "wanted", "conflicts"),
    [
        ((read, 0, 8), (0, 8, False), False),
        ((read, 0, 8), (7, 9, True), True),
        ((write, 0, 8), (7, 9, False), True),
        ((write, 0, 8), (8, 9, True), False),
        ((write, 8, 1), (0, 8, True), False),
        ((write, 3, 1), (0, 8, False), True),
        ((write, 0, 8), (4, 4, True), True),
        ((write, 0, 8), (8, 8, False), False),
    ],
)
async def test_ranges_conflict_if_they_overlap_and_one_is_written(held, wanted, conflicts):
    lu, store = make_slow_disk()
    command, lba, blocks = held
    running = command(lu, lba, blocks)
    await settle()
    assert lu.ranges.conflicts(*wanted) is conflicts
    await finish(store, running)


async def test_adjacent_writes_run_concurrently():
    lu, store = make_slow_disk()
    running = [write(lu, 2, 2), write(lu, 0, 2), write(lu, 4, 2)]
    await settle()
    assert len(store.requests("write")) == 3
    await finish(store, *running)


async def test_a_read_does_not_overtake_a_waiting_write():
    """Otherwise nodes that keep polling a heartbeat would starve its writer."""
    lu, store = make_slow_disk()
    running = [read(lu, 0), write(lu, 0), read(lu, 0)]
    await settle()
    assert store.log == [("read", 0, BLOCK)]
    before, _, after = await finish(store, *running)
    assert (bytes(before.data), bytes(after.data)) == (bytes(BLOCK), b"w" * BLOCK)


async def test_a_write_that_is_aborted_while_it_waits_never_starts():
    lu, store = make_slow_disk()
    reading = read(lu, 0)
    task = task_for(TWO, write_16(0, 1), [b"w" * BLOCK])
    waiting, behind = start(execute(lu, task)), read(lu, 0)
    await settle()
    lu.abort([task])
    await waiting
    await settle()
    assert store.log == [("read", 0, BLOCK)] * 2
    await finish(store, reading, behind)
    assert not any(store.content)


async def test_an_aborted_verify_that_hangs_does_not_block_an_unmap():
    lu, store = make_disk_and_store(DiskSettings(thin=True))
    store.slow = {"read"}
    store.gate.clear()
    task = task_for(ONE, *READERS["verify"])
    verifying = start(execute(lu, task))
    await settle()
    lu.abort([task])
    unmapping = start(execute(lu, task_for(TWO, *WRITERS["unmap"])))
    await settle()
    assert unmapping.result().status == Status.GOOD
    store.gate.set()
    await verifying


async def test_an_overtaken_verify_reports_no_miscompare():
    lu, store = make_slow_disk()
    store.slow = {"read"}
    task = task_for(ONE, "2f 02 00000004 00 0001 00", [bytes(BLOCK)])
    verifying = start(execute(lu, task))
    await settle()
    lu.tasks.mark_stale([task])
    assert (await write(lu, 4)).status == Status.GOOD
    store.gate.set()
    assert must_retry(await verifying)


async def test_each_command_in_a_chain_of_writes_is_woken_once(monkeypatch):
    waits, wait = [], Waiters.wait
    monkeypatch.setattr(Waiters, "wait", lambda self: waits.append(self) or wait(self))
    lu, store = make_slow_disk()
    cdb, _ = WRITERS["write same"]
    running = [start(execute(lu, task_for(ONE, cdb, [bytes([n]) * BLOCK]))) for n in range(1, 101)]
    await settle()
    await finish(store, *running)
    assert len(waits) == 99
    assert store.content[4 * BLOCK] == 100


async def test_a_long_verify_delays_only_writes_to_its_current_part(monkeypatch):
    monkeypatch.setattr(limits, "OPTIMAL_TRANSFER_LENGTH_BYTES", 8 * BLOCK)
    lu, store = make_slow_disk()
    store.slow = {"read"}
    verifying = start(execute(lu, task_for(TWO, "2f 00 00000000 00 0100 00")))
    await settle()
    assert isinstance(execute(lu, task_for(ONE, write_16(8, 1), [bytes(BLOCK)])), Result)
    await finish(store, verifying, write(lu, 7))
