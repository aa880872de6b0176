"""A session whose connections delay each other at random, compared with a model of its disk."""

import asyncio
import contextlib
import random
from dataclasses import dataclass

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import IMMEDIATE, TaskManagement
from pyiscsi_target.scsi.task import Status
from tests.support.protocol.multiple_connections import BLOCK, Connections, SessionPeer, config_with
from tests.support.protocol.peer import PATIENCE_S, Completion
from tests.support.servers.live import serving

REQUESTS = 150
SHARED_BLOCKS = 4  # few, so that the order of commands matters
OWN_BLOCKS_FROM = 1000  # a write that waits for an R2T may be overtaken, so it gets its own block
ABORTS = TaskManagement.LOGICAL_UNIT_RESET, TaskManagement.ABORT_TASK_SET


@dataclass
class Request:
    kind: str
    peer: SessionPeer
    cmd_sn: int
    lba: int
    blocks: int
    letter: bytes
    completion: Completion | None = None

    @property
    def succeeded(self):
        return self.completion is not None and self.completion.status == Status.GOOD


class Host:
    """An initiator whose bytes and responses wait until the seed lets them through."""

    def __init__(self, peers, seed):
        self.peers, self.random = peers, random.Random(seed)
        self.unsent = {peer: bytearray() for peer in peers}
        self.requests: dict[int, Request] = {}
        self.aborted_below = 0  # the CmdSN of the last abort that has a response
        self.abort: Request | None = None  # without a response
        for peer in peers:
            peer.send = self._sender(peer)

    def _sender(self, peer):
        async def send(*pdus):
            self.unsent[peer] += b"".join(pdus)

        return send

    def issue(self):
        choose, cmd_sn = self.random.choice, self.peers[0].cmd_sn
        if cmd_sn > max(peer.max_cmd_sn for peer in self.peers):
            return
        kind = choose(["write", "read"] * 5 + ["solicited"] + ["abort"] * (self.abort is None))
        peer, letter = choose(self.peers), bytes([len(self.requests) + 1])
        lba, blocks = self.random.randrange(SHARED_BLOCKS), choose([1, 2, 400])
        if kind == "solicited":
            lba, blocks = OWN_BLOCKS_FROM + len(self.requests), 1
            tag, pdu = peer.scsi(write_16(lba, 1), data=letter * BLOCK)
        elif kind == "abort":
            tag, pdu = peer.management(choose(ABORTS))
            if choose([True, False, False]):
                pdu, peer.cmd_sn = bytes([pdu[0] & ~IMMEDIATE]) + pdu[1:], cmd_sn + 1
        else:
            tag, pdu = peer.write(lba, letter, blocks) if kind == "write" else peer.read(lba)
        self.requests[tag] = request = Request(kind, peer, cmd_sn, lba, blocks, letter)
        self.abort = request if kind == "abort" else self.abort
        self.unsent[peer] += pdu

    def transmit(self, peer):
        unsent = self.unsent[peer]
        with contextlib.suppress(BlockingIOError):
            del unsent[: peer.socket.send(unsent[: self.random.choice([30, 600, 1 << 20])])]

    async def receive(self, peer):
        expected_stat_sn = peer.exp_stat_sn
        pdu = await peer.receive_one()
        assert pdu.stat_sn == expected_stat_sn
        if pdu.itt not in peer.finished:
            return
        request = self.requests[pdu.itt]
        assert request.peer is peer
        request.completion = await peer.finish(pdu.itt)
        if request is self.abort:
            self.aborted_below, self.abort = request.cmd_sn, None
        else:
            assert request.cmd_sn >= self.aborted_below, "a response followed that of its abort"

    @property
    def is_done(self):
        return len(self.requests) >= REQUESTS and all(
            request.completion
            or (request.cmd_sn < self.aborted_below and request is not self.abort)
            for request in self.requests.values()
        )

    async def run(self):
        async with asyncio.timeout(6 * PATIENCE_S):
            while not self.is_done or any(self.unsent.values()):
                peer, step = self.random.choice(self.peers), self.random.randrange(4)
                if step == 0 and len(self.requests) < REQUESTS:
                    self.issue()
                elif step == 1:
                    self.transmit(peer)
                elif step == 2 and peer.has_input:
                    await self.receive(peer)
                else:
                    await asyncio.sleep(0)
        for peer in self.peers:
            del peer.send


@pytest.mark.exhaustive(after=4)
@pytest.mark.parametrize("seed", range(60))
async def test_disk_has_the_acknowledged_writes_in_the_order_of_their_numbers(tmp_path, seed):
    config = config_with(tmp_path, limits={"queue_depth": [4, 32, 128][seed % 3]})
    async with serving(config, tmp_path) as live:
        with Connections(live.address()) as session:
            host = Host(await session.open(2 + seed // 2 % 3), seed)
            if seed % 2:
                live.exhaust_memory()
            await host.run()

            model = dict.fromkeys(range(SHARED_BLOCKS), b"\0")
            for request in host.requests.values():
                if request.kind == "solicited":
                    model[request.lba] = request.letter if request.succeeded else b"\0"
                elif request.kind == "write" and request.succeeded:
                    end = min(request.lba + request.blocks, SHARED_BLOCKS)
                    model |= dict.fromkeys(range(request.lba, end), request.letter)
                elif request.kind == "read" and request.succeeded:
                    assert request.completion.data[:1] == model[request.lba]
            assert sum(one.kind == "write" and one.succeeded for one in host.requests.values()) > 3

        reader = await live.log_in()
        for lba, letter in model.items():
            read = await reader.command(read_16(lba, 1), read_bytes=BLOCK)
            assert read.data[:1] == letter, lba
