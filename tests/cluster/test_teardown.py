"""Two nodes, one disk: a write that was in flight when its node was preempted never lands later.

A owns the disk and has a write at some stage. Its connection ends in some way, or stays open. B
preempts it, with and without AND ABORT, overwrites everything, and must read back only its own
data.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import FINAL, CommandFlag, Opcode
from pyiscsi_target.iscsi.pdu import DataOut, ScsiCommand
from pyiscsi_target.scsi.task import TaskAttribute
from tests.support.protocol.pdus import frame
from tests.support.protocol.reserving import (
    PREEMPT,
    PREEMPT_AND_ABORT,
    REGISTER,
    RESERVE,
    persistent_reserve_out,
    reserve_out,
)
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
ISID_A, ISID_B = bytes(5) + b"\x0a", bytes(5) + b"\x0b"
KEY_A, KEY_B = 0xA, 0xB
SIZE = MIB  # the range that both nodes write
HELD_FROM = 32 * MIB  # I/O from here on stalls until the test releases it
SLOW_LBA = HELD_FROM // BLOCK
OF_A, OF_B, OLD = b"a", b"b", b"\0"


async def settle():
    """Let all runnable tasks and socket callbacks run."""
    for _ in range(50):
        await asyncio.sleep(0)


class Node:
    """Node A and its store. `late` has the bytes that A has yet to send."""

    def __init__(self, live, peer, store):
        self.live = live
        self.peer = peer
        self.store = store
        self.late = b""

    async def begin(self, cdb, data, attribute=1):
        """Send a command with all its data as immediate data."""
        _, pdu = self.peer.scsi(
            cdb, data=data, immediate_bytes=len(data), attribute=attribute, serve=False
        )
        await self.peer.send(pdu)


# Stages: each returns when A's write has reached that point in the server


async def before_data_out(node):
    """The R2T was sent, and no data has arrived."""
    data = OF_A * SIZE
    _, pdu = node.peer.scsi(write_16(0, SIZE // BLOCK), data=data, serve=False)
    await node.peer.send(pdu)
    node.late = node.peer.data_out(await node.peer.r2t(), data)


async def during_data_out(node):
    """Half of the burst has arrived, up to the middle of a PDU."""
    await before_data_out(node)
    half = len(node.late) // 2 + 1000
    await node.peer.send(node.late[:half])
    node.late = node.late[half:]
    await settle()


async def before_the_last_byte(node):
    await before_data_out(node)
    await node.peer.send(node.late[:-1])
    node.late = node.late[-1:]
    await settle()


async def during_unsolicited_data(node):
    """The command announced unsolicited data, and only part of it has arrived."""
    length = 64 * 1024
    peer = node.peer
    command = ScsiCommand(
        Opcode.SCSI_COMMAND,
        CommandFlag.WRITE | 1,  # F=0: unsolicited Data-Out follows
        0,
        0,
        peer.next_tag(),
        length,
        peer.cmd_sn,
        peer.exp_stat_sn,
        write_16(0, length // BLOCK),
    )
    peer.cmd_sn += 1
    pdus = [
        frame(
            DataOut(
                Opcode.DATA_OUT,
                FINAL if offset else 0,
                0,
                0,
                command.itt,
                0xFFFFFFFF,
                0,
                number,
                offset,
            ),
            OF_A * (length // 2),
        )
        for number, offset in enumerate((0, length // 2))
    ]
    await peer.send(frame(command), pdus[0])
    node.late = pdus[1]
    await settle()


async def queued_by_attribute(node):
    """An ORDERED write waits behind a stalled one."""
    await node.begin(write_16(SLOW_LBA, 1), OF_A * BLOCK)
    await node.store.begun.get()
    await node.begin(write_16(0, 8), OF_A * 8 * BLOCK, int(TaskAttribute.ORDERED))
    await settle()


async def waiting_for_range_lock(node):
    """A write waits behind a stalled COMPARE AND WRITE of the same blocks."""
    compare_and_write = bytes([0x89, 0, *SLOW_LBA.to_bytes(8), 0, 0, 0, 1, 0, 0])
    await node.begin(compare_and_write, OLD * BLOCK + OF_A * BLOCK)
    await node.store.begun.get()
    await node.begin(write_16(SLOW_LBA, 8), OF_A * 8 * BLOCK)
    await settle()


async def running(node):
    """The write is running in a worker thread and cannot be cancelled."""
    await node.begin(write_16(SLOW_LBA, 8), OF_A * 8 * BLOCK)
    await node.store.begun.get()


async def running_durably(node):
    """Like `running`, with FUA."""
    cdb = bytearray(write_16(SLOW_LBA, 8))
    cdb[1] |= 0x08
    await node.begin(bytes(cdb), OF_A * 8 * BLOCK)
    await node.store.begun.get()


Stage = Callable[[Node], Awaitable[None]]
IN_TRANSFER: list[Stage] = [
    before_data_out,
    during_data_out,
    before_the_last_byte,
    during_unsolicited_data,
]
BEHIND_A_SLOW_DISK: list[Stage] = [
    queued_by_attribute,
    waiting_for_range_lock,
    running,
    running_durably,
]
STAGES = IN_TRANSFER + BEHIND_A_SLOW_DISK


# How A's connection ends


async def stay_connected(node):
    """A hangs, but its connection stays open."""


async def reset(node):
    node.peer.reset()
    await node.live.until(lambda: bool(node.live.events("connection_lost")))


async def close(node):
    node.peer.close()
    await node.live.until(lambda: bool(node.live.events("connection_lost")))


async def log_out(node):
    await node.peer.log_out()


async def log_in_again(node):
    """Session reinstatement, which waits for the old session's writes."""
    again = await node.live.connect()
    await again.send(again.login_request(isid=ISID_A))
    await node.live.until(lambda: bool(node.live.events("connection_lost")))


ENDS = [stay_connected, reset, close, log_out, log_in_again]


def pairs(stages, ends):
    """Parametrize over all combinations, except a logout after half a PDU."""
    cut = (during_data_out, before_the_last_byte)
    both = [(s, e) for s in stages for e in ends if not (s in cut and e is log_out)]
    ids = [f"{s.__name__}-{e.__name__}" for s, e in both]
    return pytest.mark.parametrize(("stage", "end"), both, ids=ids)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("action", [PREEMPT, PREEMPT_AND_ABORT], ids=["PREEMPT", "AND_ABORT"])
@pairs(STAGES, ENDS)
async def test_no_write_of_the_preempted_node_lands_after_good(tmp_path, stage, end, action):
    async with serving(config_of(tmp_path), tmp_path) as live:
        a, b = await live.log_in(isid=ISID_A), await live.log_in(isid=ISID_B)
        await reserve_out(a, REGISTER, 0, KEY_A)
        await reserve_out(b, REGISTER, 0, KEY_B)
        await reserve_out(a, RESERVE, KEY_A)
        node = Node(live, a, live.hold(held_from=HELD_FROM))
        await stage(node)
        await end(node)

        fence = asyncio.create_task(persistent_reserve_out(b, action, KEY_B, KEY_A))
        unit = live.app._units["disk"]
        await live.until(lambda: len(unit.reservations.registrations) == 1)
        await settle()
        if stage in BEHIND_A_SLOW_DISK:
            assert not fence.done(), "GOOD while a write of the preempted is running"
        else:
            assert (await fence).status == 0
        node.store.gate.set()
        assert (await fence).status == 0
        await overwrite_all(b)
        if end is stay_connected and node.late:
            with contextlib.suppress(ConnectionError):
                await a.send(node.late)
        await settle()
        assert await fill_byte(b, 0) == OF_B
        assert await fill_byte(b, SLOW_LBA) == OF_B


async def overwrite_all(b):
    for lba in (0, SLOW_LBA):
        done = await b.command(write_16(lba, SIZE // BLOCK), data=OF_B * SIZE)
        assert done.status == 0


async def fill_byte(b, lba):
    """Return the byte that fills the contested blocks."""
    data = (await b.command(read_16(lba, SIZE // BLOCK), read_bytes=SIZE)).data
    assert data == data[:1] * SIZE, "the blocks have data of both nodes"
    return data[:1]


@pytest.mark.slow(after=1)
@pairs(IN_TRANSFER, ENDS[1:])
async def test_write_in_transfer_is_never_partially_applied(tmp_path, stage, end):
    """SAM-6 6.3.4: After a nexus loss, a write whose data has not all arrived writes nothing."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        a, b = await live.log_in(isid=ISID_A), await live.log_in(isid=ISID_B)
        node = Node(live, a, live.hold(held_from=HELD_FROM))
        await stage(node)
        await end(node)
        await settle()
        assert await fill_byte(b, 0) == OLD
        assert not live.app._units["disk"].tasks.unfinished


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("end", ENDS[1:4], ids=lambda end: end.__name__)
async def test_ordered_command_runs_once_the_transfer_ahead_of_it_is_lost(tmp_path, end):
    async with serving(config_of(tmp_path), tmp_path) as live:
        a, b = await live.log_in(isid=ISID_A), await live.log_in(isid=ISID_B)
        node = Node(live, a, live.hold(held_from=HELD_FROM))
        await before_data_out(node)
        cdb, attribute = write_16(0, SIZE // BLOCK), int(TaskAttribute.ORDERED)
        writing = asyncio.create_task(b.command(cdb, data=OF_B * SIZE, attribute=attribute))
        await settle()
        assert not writing.done()
        await end(node)
        assert (await writing).status == 0
        assert await fill_byte(b, 0) == OF_B


async def test_head_of_queue_preempt_passes_a_stalled_transfer(tmp_path):
    """A failed initiator cannot block the task set (see SPC-4 clause 5.13.11.2.4.2).

    Clusters send PREEMPT with HEAD OF QUEUE, which does not wait for transfers.
    """
    async with serving(config_of(tmp_path), tmp_path) as live:
        a, b = await live.log_in(isid=ISID_A), await live.log_in(isid=ISID_B)
        await reserve_out(a, REGISTER, 0, KEY_A)
        await reserve_out(b, REGISTER, 0, KEY_B)
        await reserve_out(a, RESERVE, KEY_A)
        node = Node(live, a, live.hold(held_from=HELD_FROM))
        await before_data_out(node)
        _, ordered = a.scsi(
            write_16(0, 1),
            data=OF_A * BLOCK,
            immediate_bytes=BLOCK,
            attribute=int(TaskAttribute.ORDERED),
        )
        await a.send(ordered)
        await reserve_out(b, PREEMPT, KEY_B, KEY_A)
        await overwrite_at_head_of_queue(b)
        await a.send(node.late)
        await settle()
        assert await fill_byte(b, 0) == OF_B


async def overwrite_at_head_of_queue(b):
    """Write with HEAD OF QUEUE, because A's ORDERED write still waits for A's transfer."""
    done = await b.command(
        write_16(0, SIZE // BLOCK),
        data=OF_B * SIZE,
        attribute=int(TaskAttribute.HEAD_OF_QUEUE),
    )
    assert done.status == 0
