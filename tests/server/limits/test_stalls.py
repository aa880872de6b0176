"""Detecting initiators that stall their own commands."""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.iscsi.pdu import DataOut
from pyiscsi_target.server.close_reason import CloseReason
from pyiscsi_target.server.limits.stalls import StallWatch
from tests.support.protocol.pdus import frame, write_command
from tests.support.servers.live import MIB, config_of, serving

DATA = bytes(2 * MIB)  # two bursts, which MaxOutstandingR2T=1 requests one after the other
STEP_S = 25  # so the third step without progress exceeds the timeout


def test_unread_responses_time_out():
    watch = StallWatch(0)
    watch.sent_at_s = 10
    assert watch.overdue(69, 60, unread=True, owed={}) is None
    assert "read its responses" in str(watch.overdue(71, 60, unread=True, owed={}))
    assert watch.overdue(71, 60, unread=False, owed={}) is None


def test_each_awaited_item_has_its_own_timer():
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0, 2: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={1: 512, 2: 0}) is None
    assert "data" in str(watch.overdue(61, 60, unread=False, owed={1: 1024, 2: 0}))


def test_timer_pauses_while_no_data_is_expected():
    """This is the case while the server is not reading, for example."""
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={}) is None
    assert watch.overdue(100, 60, unread=False, owed={1: 0}) is None


# With a server


class SlowNode:
    """A session whose timers the test advances."""

    def __init__(self, live, peer):
        self.peer = peer
        self._connection = next(iter(live.app.connections.open))
        self._now_s = asyncio.get_running_loop().time()

    async def begin_write(self, length=2 * MIB):
        tag, pdu = self.peer.scsi(write_16(0, length // 512), data=DATA[:length], serve=False)
        await self.peer.send(pdu)
        return tag

    async def answer(self, r2t):
        await self.peer.send(self.peer.data_out(r2t, DATA))

    async def step(self):
        """Let the server read everything, and return what has stalled `STEP_S` later."""
        tag, ping = self.peer.nop_out()
        await self.peer.send(ping)
        await self.peer.finish(tag)
        self._now_s += STEP_S
        return self._connection._stalled(self._now_s, 60)


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.server.connection.Connection.check", lambda *_: None)
    async with serving(config_of(tmp_path), tmp_path) as live:
        yield SlowNode(live, await live.log_in(keys={"MaxOutstandingR2T": "1"}))


@pytest.mark.slow
async def test_slow_node_that_answers_the_r2ts_in_order_has_not_stalled(node):
    """The second R2T of the oldest command waits behind the first ones of all others."""
    tags = [await node.begin_write() for _ in range(6)]
    for _ in range(2 * len(tags)):
        assert await node.step() is None
        await node.answer(await node.peer.r2t())
    assert [(await node.peer.finish(tag)).status for tag in tags] == [0] * len(tags)


@pytest.mark.slow
async def test_slow_node_that_sends_one_burst_in_pieces_has_not_stalled(node):
    await node.begin_write()
    r2t = await node.peer.r2t()
    for number in range(6):
        header = DataOut(itt=r2t.itt, ttt=r2t.ttt, data_sn=number, buffer_offset=512 * number)
        await node.peer.send(frame(header, bytes(512)))
        assert await node.step() is None


@pytest.mark.slow
async def test_slow_node_that_reuses_a_task_tag_has_not_stalled(node):
    """Each check finds a command with the same tag and no data, but it is a new one."""
    for _ in range(6):
        node.peer._tag = 100
        tag = await node.begin_write(512)
        assert await node.step() is None
        await node.answer(await node.peer.r2t())
        await node.peer.finish(tag)


@pytest.mark.slow
@pytest.mark.parametrize("is_solicited", [True, False])
async def test_node_that_withholds_data_has_stalled_although_other_writes_continue(
    node, is_solicited
):
    peer = node.peer
    if is_solicited:
        await node.begin_write()
        await peer.r2t()
    else:
        tag = peer.next_tag()
        await peer.send(
            frame(write_command(tag, write_16(0, 8), 4096, final=False, cmd_sn=peer.cmd_sn))
        )
        peer.cmd_sn += 1
    reasons = []
    for _ in range(4):
        tag = await node.begin_write(512)
        reasons.append(await node.step())
        await node.answer(await peer.r2t())
        assert (await peer.finish(tag)).status == 0
    assert reasons == [None, None, None, CloseReason.DATA_MISSING]


@pytest.mark.slow
async def test_write_data_does_not_extend_the_timer_of_a_cmdsn_gap(node):
    for _ in range(4):
        await node.begin_write()
    node.peer.cmd_sn += 1
    await node.begin_write()
    reasons = []
    for _ in range(4):
        reasons.append(await node.step())
        await node.answer(await node.peer.r2t())
    assert reasons == [None, None, None, CloseReason.DATA_MISSING]
