"""The fast path for READ and WRITE behaves exactly like the general path.

The same commands run twice, the second time with the fast path disabled. All responses and counters
must be equal.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import asdict
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi import fast_path
from pyiscsi_target.scsi.commands.table import COMMANDS
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.scheduling.fault_injection import Fault
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.task import Task, TaskAttribute
from pyiscsi_target.storage.base import StorageFault
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
OTHER = "iqn.2026-11.example.test:other"
DISKS = {name: {"path": "ram:", "size": MIB} for name in ("disk", "second")}
Change = Callable[["Scenario"], AbstractAsyncContextManager[None]]


class Scenario:
    """A disk, a host that uses it, and another one."""

    def __init__(self, live, peer, other):
        self.live, self.peer, self.other = live, peer, other
        self.lu: LogicalUnit = live.app._units["disk"]
        self.nexus, self.other_nexus = self.lu.attentions.nexuses
        self.seen: list[Any] = []

    async def run(self, *requests):
        """Send commands together, and record their responses and the disk's counters."""
        await self.peer.send(*[pdu for _, pdu in requests])
        for tag, _ in requests:
            done = await self.peer.finish(tag)
            self.seen.append(({**asdict(done.pdu), "stat_sn": 0, "max_cmd_sn": 0}, done.data))
        self.seen.append(self.peer.max_cmd_sn)  # earlier values depend on the response order
        counted = asdict(self.lu.statistics)
        del counted["waits"]
        self.seen.append(counted)


def commands(peer, **more):
    """Return each kind of READ and WRITE that the fast path handles."""
    write: Any = partial(peer.scsi, data=b"w" * BLOCK, immediate_bytes=BLOCK, **more)
    read: Any = partial(peer.scsi, read_bytes=BLOCK, **more)
    return [
        write(write_16(0, 1)),
        write(bytes.fromhex("2a 00 00000001 00 0001 00")),
        read(read_16(0, 1)),
        read(bytes.fromhex("28 00 00000001 00 0001 00")),
    ]


# Special states of the disk or the host


@asynccontextmanager
async def nothing(scenario):
    yield


def setting(target, name, value):
    @asynccontextmanager
    async def change(scenario):
        owner = target(scenario)
        before = getattr(owner, name)
        setattr(owner, name, value(scenario) if callable(value) else value)
        yield
        setattr(owner, name, before)

    return change


@asynccontextmanager
async def attention(scenario):
    scenario.lu.attentions.establish(scenario.nexus, Asc.CAPACITY_DATA_HAS_CHANGED)
    yield


@asynccontextmanager
async def attention_of_another(scenario):
    scenario.lu.attentions.establish(scenario.other_nexus, Asc.CAPACITY_DATA_HAS_CHANGED)
    yield
    scenario.lu.attentions.take(scenario.other_nexus)


@asynccontextmanager
async def fault(scenario):
    keys = frozenset((opcode, 0) for opcode in (0x28, 0x2A, 0x88, 0x8A))
    every_second = Fault(keys, error=StorageFault.MEDIUM, every=2)
    scenario.lu.faults.add(every_second)
    yield
    scenario.lu.faults.remove(every_second)


@asynccontextmanager
async def limit(scenario):
    limits = scenario.lu.rate_limits
    limits.change(1_000_000, None, of_initiators=False)
    yield
    scenario.seen.append(limits.disk._commands_until_s > 0)
    limits.change(None, None, of_initiators=False)


@asynccontextmanager
async def quiesce_case(scenario):
    """The commands wait for a quiesce."""
    held = scenario.lu.tasks.quiesce()
    await held.__aenter__()
    tasks = scenario.lu.tasks.unfinished

    async def release():
        await scenario.live.until(lambda: len(tasks) == 4)
        await held.__aexit__(None, None, None)

    ending = asyncio.create_task(release())
    yield
    await ending


@asynccontextmanager
async def order(scenario):
    """The commands wait for an ORDERED write of the other host, which waits for the disk."""
    before, tasks = scenario.lu.store, scenario.lu.tasks.unfinished
    store = scenario.live.hold()
    ordered: Any = {"immediate_bytes": BLOCK, "attribute": int(TaskAttribute.ORDERED)}
    tag, pdu = scenario.other.scsi(write_16(0, 1), data=b"o" * BLOCK, **ordered)
    await scenario.other.send(pdu)
    await store.begun.get()
    ending = asyncio.create_task(release(scenario, len(tasks) + 4, store.gate.set))
    yield
    await ending
    assert (await scenario.other.finish(tag)).status == 0
    scenario.lu.store = before


@asynccontextmanager
async def exclusive(scenario):
    """The commands wait for an exclusive range lock."""
    gate = asyncio.Event()

    async def use_blocks():
        task = Task(scenario.other_nexus, 0, bytes(16))
        task.row = next(row for row in COMMANDS if row.writes)
        async with scenario.lu.ranges.hold(task, 0, 2):
            await gate.wait()

    using = asyncio.create_task(use_blocks())
    await scenario.live.until(lambda: bool(scenario.lu.ranges.locks))
    ending = asyncio.create_task(release(scenario, 4, gate.set))
    yield
    await asyncio.gather(using, ending)


async def release(scenario, waiting, end):
    """Call `end` once this many commands are waiting."""
    await scenario.live.until(lambda: len(scenario.lu.tasks.unfinished) == waiting)
    end()


def of_disk(scenario):
    return scenario.lu


CHANGES: Mapping[str, Change] = {
    "nothing": nothing,
    "a unit attention": attention,
    "a unit attention of another host": attention_of_another,
    "reserved by another host": setting(
        of_disk, "reserved_by", lambda scenario: scenario.other_nexus
    ),
    "reserved by itself": setting(of_disk, "reserved_by", lambda scenario: scenario.nexus),
    "ejected": setting(of_disk, "ejected", True),
    "read-only": setting(of_disk, "read_only", True),
    "write protection": setting(lambda scenario: scenario.lu.mode, "software_write_protect", True),
    "no write cache": setting(lambda scenario: scenario.lu.mode, "write_cache_enabled", False),
    "a path in doubt": setting(lambda scenario: scenario.nexus, "in_doubt", lambda _: bool),
    "another host has written": setting(
        lambda scenario: scenario.lu.monitor.writing_hosts, "last", OTHER
    ),
    "a fault": fault,
    "a limit": limit,
    "a quiesce": quiesce_case,
    "order": order,
    "blocks in exclusive use": exclusive,
}
ON_FAST_PATH = {
    "nothing",
    "a unit attention of another host",
    "no write cache",
    "reserved by itself",
    "another host has written",
}


def unusual_commands(peer):
    """Return commands with unusual fields."""
    write: Any = partial(peer.scsi, data=b"o" * BLOCK, immediate_bytes=BLOCK)
    read: Any = partial(peer.scsi, read_bytes=BLOCK)
    return [
        *commands(peer, lun=0x4001),  # flat addressing of LUN 1
        *commands(peer, lun=0x0100),
        *commands(peer, lun=7),
        *commands(peer, attribute=int(TaskAttribute.ORDERED)),
        *commands(peer, attribute=int(TaskAttribute.HEAD_OF_QUEUE)),
        *commands(peer, attribute=int(TaskAttribute.ACA)),
        *commands(peer, immediate=True),
        peer.scsi(write_16(0, 1), data=b"r" * BLOCK),  # after an R2T
        *(write(write_16(lba, blocks)) for lba, blocks in ((0, 0), (0, 2), (2048, 1), (2047, 2))),
        *(read(read_16(lba, blocks)) for lba, blocks in ((0, 0), (0, 2), (2048, 1), (2**63, 1))),
        peer.scsi(read_16(0, 1), read_bytes=2 * BLOCK),
        peer.scsi(write_16(0, 1), data=b"l" * 2 * BLOCK, immediate_bytes=2 * BLOCK),
        *(read(bytes([0x88, flags]) + read_16(0, 1)[2:]) for flags in (0x08, 0x10, 0x20, 0x01)),
        *(write(bytes([0x8A, flags]) + write_16(0, 1)[2:]) for flags in (0x08, 0x10, 0x20)),
        read(read_16(0, 1)[:14] + b"\x05\x00"),  # a group number
        read(read_16(0, 1)[:14] + b"\x00\x04"),  # NACA
        read(write_16(0, 1)),
        write(read_16(0, 1)),
    ]


async def run_all(directory, taken):
    """Run all cases, count the fast path's commands in `taken`, and return the results."""
    async with serving(config_of(directory, disks=DISKS), directory) as live:
        peer = await live.log_in()
        live.allowed_error = "disk_error"  # the fault
        scenario = Scenario(live, peer, await live.log_in(initiator=OTHER))
        await peer.ready(lun=1)
        await scenario.run(*commands(peer))
        for name, change in CHANGES.items():
            before = taken["all"]
            async with change(scenario):
                await scenario.run(*commands(peer))
            taken[name] = taken["all"] - before
            scenario.lu.monitor.writing_hosts.last = scenario.nexus.initiator_name
        scenario.nexus.luns[0x0100] = scenario.lu  # only flat addressing reaches it
        for request in unusual_commands(peer):
            await scenario.run(request)
        return scenario.seen


@pytest.mark.slow
async def test_fast_path_and_general_path_give_the_same_results(tmp_path, monkeypatch):
    taken = {"all": 0}

    def counted(way):
        def take(*arguments):
            result = way(*arguments)
            taken["all"] += result is not None
            return result

        return take

    monkeypatch.setattr(fast_path.FastPath, "execute", counted(fast_path.FastPath.execute))
    directories = [tmp_path / "short", tmp_path / "long"]
    for directory in directories:
        directory.mkdir()
    fast = await run_all(directories[0], taken)
    assert {name for name, count in taken.items() if count == 4} == ON_FAST_PATH
    monkeypatch.setattr(fast_path.FastPath, "execute", lambda *_: None)
    general = await run_all(directories[1], {"all": 0})
    assert len(fast) == len(general)
    for one, other in zip(fast, general, strict=True):
        assert one == other


async def test_a_bug_in_the_fast_path_is_logged_once_and_the_commands_succeed(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold(held_from=MIB)
        store.read_now = Mock(side_effect=[ZeroDivisionError, False] * 3)
        for _ in range(3):
            assert (await peer.command(read_16(0, 1), read_bytes=BLOCK)).data == bytes(BLOCK)
        assert store.read_now.call_count == 6  # once on each path
        assert live.events("internal_error") == [{"disk": "disk", "command": "88h"}]
        live.allowed_error = "internal_error"


@pytest.mark.slow
async def test_read_that_misses_the_cache_keeps_no_send_buffer_while_it_waits(tmp_path):
    """Otherwise it would count twice against the connection's memory, and delay other commands."""

    def record_and_decline(*_):
        unsent_lengths.append(connection._memory.unsent_length)
        return False

    unsent_lengths: list[int] = []
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        (connection,) = live.app.connections.open
        store = live.hold(held_from=MIB)
        store.read_now, store.submit_read = Mock(return_value=False), record_and_decline
        assert (await peer.command(read_16(0, 1), read_bytes=BLOCK)).data == bytes(BLOCK)
    assert unsent_lengths == [0]
