"""Limits on commands and bytes per second, with a clock that the test sets."""

import asyncio
import time
from typing import Any

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.task import Result, Status, Task, TaskAttribute
from tests.support.protocol.reserving import PREEMPT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.logical_unit import attached_disk, make_nexus, settle, store_of, task_for

BLOCK = 512
ONE, TWO = make_nexus(), make_nexus("iqn.2026-11.lab.example:node2")
READ, WRITE = read_16(0, 1), write_16(0, 1)
TEST_UNIT_READY, RESERVATIONS = "00", "5e 01 0000000000 0018"
UNMAP, SAME = "42 00 00000000 00 0008", "93 00 0000000000000000 00000001"


class Disk:
    """A disk with limits. `ended` has the tags of the commands that have ended, in order."""

    def __init__(self, monkeypatch):
        self.lu: LogicalUnit = attached_disk(ONE, TWO)
        self.ended: list[int] = []
        self.tasks: list[Task] = []
        self.running: list[asyncio.Task[Result]] = []
        self._now_s = time.monotonic()
        monkeypatch.setattr(time, "monotonic", lambda: self._now_s)

    def limit(self, max_iops, max_throughput=None):
        self.lu.rate_limits.change(max_iops, max_throughput, of_initiators=False)

    def send(self, nexus, cdb, data=b"", attribute=TaskAttribute.SIMPLE):
        tag = len(self.tasks)
        task = task_for(nexus, cdb, [data] if data else (), attribute, tag)
        self.tasks.append(task)
        outcome = execute(self.lu, task)
        if isinstance(outcome, Result):
            self.ended.append(tag)
        else:
            running = asyncio.ensure_future(outcome)
            running.add_done_callback(lambda _: self.ended.append(tag))
            self.running.append(running)
        return tag

    async def after(self, seconds):
        """Let time pass. Returns how many commands have ended."""
        for _ in range(round(seconds * 200)):
            self._now_s += 1 / 200
            await settle()
        return len(self.ended)


@pytest.fixture
def disk(monkeypatch):
    return Disk(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("limits", [(50, None), (None, 50 * BLOCK), (50, 99 * BLOCK), (99, 25600)])
async def test_commands_complete_at_the_configured_rate(disk, limits):
    """A burst of 20 ms is allowed, and idle time earns no further credit."""
    disk.limit(*limits)
    await disk.after(5)
    for _ in range(110):
        disk.send(ONE, READ)
    assert [await disk.after(seconds) for seconds in (0, 1.01, 1)] == [2, 52, 102]
    await disk.after(1)
    assert not disk.lu.tasks.unfinished


async def test_command_larger_than_the_limit_delays_the_next_one(disk):
    """It starts immediately, and the next command waits until the limit has covered it."""
    disk.limit(None, 100 * BLOCK)
    disk.send(ONE, write_16(0, 200), bytes(200 * BLOCK))
    disk.send(ONE, READ)
    assert [await disk.after(seconds) for seconds in (0, 1.9, 0.1)] == [1, 1, 2]


async def test_initiators_are_served_round_robin(disk):
    disk.limit(50)
    many = [disk.send(ONE, READ) for _ in range(8)]
    single = disk.send(TWO, READ)
    await disk.after(1)
    assert disk.ended == [*many[:3], single, *many[3:]]


async def test_only_commands_that_access_the_medium_are_throttled(disk):
    """A cluster must be able to take over a disk that has reached its limit."""
    disk.limit(1)
    for cdb, length in ((READ, 0), (READ, 0), (WRITE, BLOCK), (UNMAP, 8), (SAME, BLOCK)):
        disk.send(ONE, cdb, bytes(length))
    immediate = [disk.send(TWO, cdb) for cdb in (TEST_UNIT_READY, RESERVATIONS)]
    assert disk.ended == [0, *immediate]
    assert await disk.after(4) == 7


async def test_aborted_write_is_neither_executed_nor_charged(disk):
    disk.limit(1)
    disk.send(ONE, READ)
    written, read = disk.send(ONE, WRITE, b"w" * BLOCK), disk.send(ONE, READ)
    await settle()
    disk.lu.abort([disk.tasks[written]])
    await settle()
    assert disk.ended == [0, written]
    await disk.after(1)
    assert disk.ended == [0, written, read]
    assert not any(store_of(disk.lu).content)


async def test_an_ordered_command_comes_after_older_ones(disk):
    """This holds even if the round robin reaches its initiator first."""
    disk.limit(50)
    for _ in range(5):
        disk.send(ONE, WRITE, b"w" * BLOCK)
    disk.send(TWO, READ, attribute=TaskAttribute.ORDERED)
    disk.send(TWO, WRITE, b"x" * BLOCK)
    await disk.after(1)
    assert disk.ended == list(range(7))
    assert disk.running[-2].result().data == b"w" * BLOCK


@pytest.mark.parametrize("scope", ["disk", "initiator"])
async def test_throttled_write_is_fenced_by_a_preempt_and_survives_a_reload(tmp_path, scope):
    """An initiator's limit is shared by all its sessions, and no session is closed."""
    limit: dict[str, Any] = {"max_throughput": "1 B/s"}
    image: dict[str, Any] = {"path": "disk.img", "size": 1 << 20}
    rule: dict[str, Any] = {"name": "*"}
    config = config_of(
        tmp_path,
        disks={"disk": {**image, **(limit if scope == "disk" else {})}},
        targets={TARGET: {"initiators": [{**rule, **(limit if scope == "initiator" else {})}]}},
    )
    async with serving(config, tmp_path) as live:
        one, two = await live.log_in(), await live.log_in(isid=bytes.fromhex("400001370001"))
        await reserve_out(one, REGISTER, 0, 1)
        await reserve_out(two, REGISTER, 0, 2)
        await reserve_out(one, RESERVE, 1)
        assert not (await two.command(read_16(0, 1), read_bytes=BLOCK)).status
        writing = asyncio.create_task(one.command(write_16(0, 1), data=b"w" * BLOCK))
        unit = live.app.running.units["disk"]
        await live.until(lambda: bool(unit.tasks.unfinished))
        await reserve_out(two, PREEMPT, 2, 1)
        assert not writing.done()
        config_of(tmp_path, disks={"disk": image}, targets={TARGET: {"initiators": [rule]}})
        assert (await asyncio.to_thread(ask, tmp_path / "state", "reload"))["applied"]
        assert (await writing).status == Status.RESERVATION_CONFLICT
        done = await two.command(read_16(0, 1), read_bytes=BLOCK)
        assert (done.status, done.data) == (Status.GOOD, bytes(BLOCK))
        assert not unit.slow_path


@pytest.mark.parametrize("scope", ["disk", "initiator"])
async def test_throttled_writes_fail_when_their_disk_is_unmapped(tmp_path, scope):
    """Another host may own the disk by the time they would run."""
    limit: dict[str, Any] = {"max_throughput": "1 B/s"}
    disks: dict[str, Any] = {name: {"path": f"{name}.img", "size": 1 << 20} for name in "ab"}
    rule: dict[str, Any] = {"name": "*"}
    (rule if scope == "initiator" else disks["b"]).update(limit)
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": [rule]}})
    async with serving(config, tmp_path) as live:
        peer = await live.log_in()
        await peer.ready(lun=1)
        write: dict[str, Any] = {"data": b"w" * BLOCK, "immediate_bytes": BLOCK, "lun": 1}
        writes = [peer.scsi(write_16(0, 1), **write) for _ in range(3)]
        await peer.send(*(pdu for _, pdu in writes))
        unit = live.app.running.units["b"]
        await peer.finish(writes[0][0])
        await live.until(lambda: len(unit.tasks.unfinished) == 2)
        targets = {TARGET: {"initiators": [rule], "luns": {0: "a"}}}
        config_of(tmp_path, disks=disks, targets=targets)
        response = await asyncio.to_thread(ask, tmp_path / "state", "reload", force=True)
        assert (response["applied"], response["errors"]) == (True, [])
        assert not unit.tasks.unfinished
        assert [(await peer.finish(tag)).asc for tag, _ in writes[1:]] == [(0x27, 0x00)] * 2
