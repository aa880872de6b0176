"""Large reads take turns while another host sends small commands. These tests count rounds."""

import asyncio
import random
import socket
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from types import SimpleNamespace

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.server.limits import time_slices
from pyiscsi_target.server.limits.time_slices import (
    PIECE_LENGTH,
    RECEIVE_LENGTH,
    RECENT_S,
    REVIEW_S,
    TimeSlice,
    TimeSlices,
)
from pyiscsi_target.server.transport.sendmsg import send_nothing
from pyiscsi_target.storage.filters import FilterStore
from pyiscsi_target.util.event_loop import running_reactor
from tests.support.protocol.multiple_connections import BLOCK, Connections, config_with
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import PREEMPT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, serving

OTHER_HOST = "iqn.2026-11.example.test:other"
OTHER_ISID = bytes(5) + b"\x01"
READ_BYTES = MIB // 2
READS = 6


@pytest.fixture(autouse=True)
def _without_time_limits(monkeypatch):
    monkeypatch.setattr(time_slices, "TIME_SLICE_S", inf)
    monkeypatch.setattr(time_slices, "SHORT_SLICE_S", inf)
    monkeypatch.setattr(time_slices, "RECENT_S", inf)
    monkeypatch.setattr(time_slices, "REVIEW_S", 0.0)


class MissingStore(FilterStore):
    """Every read misses the cache, and is submitted."""

    def __init__(self, inner):
        super().__init__(inner)
        self.submitted = []

    def read_now(self, offset_bytes, into):
        return False

    def submit_read(self, offset_bytes, length_bytes, on_complete, token):
        self.submitted.append(partial(on_complete, [(token, bytes(length_bytes))]))
        return True

    def complete(self):
        while self.submitted:
            self.submitted.pop(0)()


class Scan:
    """A host's large reads, and how much the server has sent for them in each round."""

    def __init__(self, live, peer):
        self.live = live
        self.peer = peer
        address = peer.socket.getsockname()
        (self.connection,) = (
            connection
            for connection in live.app.connections.open
            if connection._socket.getpeername() == address
        )
        self.sent_by_round = Counter()
        self._round = 0

    def start(self, *following, read_bytes=READ_BYTES):
        """Send the reads, and then the PDUs that the functions in `following` make."""
        blocks = read_bytes // BLOCK
        reads = [
            self.peer.scsi(read_16(number * blocks, blocks), read_bytes=read_bytes)
            for number in range(READS)
        ]
        requests = [*reads, *(make() for make in following)]
        self.peer.send_now(*[pdu for _, pdu in requests])
        return [tag for tag, _ in requests]

    def write(self):
        data = b"w" * BLOCK
        return self.peer.scsi(write_16(0, 1), data=data, immediate_bytes=BLOCK)

    @property
    def sent_bytes(self):
        return self.sent_by_round.total()

    async def measure(self, read_bytes=READ_BYTES):
        """Run the reads on a socket that is never full. Return the most bytes of one round."""
        self.connection._send = self.discard
        self._count_rounds()
        self.start(read_bytes=read_bytes)
        await self.wait_until_sent(READS * read_bytes)
        return max(self.sent_by_round.values())

    async def wait_until_sent(self, length):
        await self.live.until(lambda: self.sent_bytes >= length)
        await self.live.until(lambda: not self.connection._engine.outgoing)

    def discard(self, buffers):
        length = sum(map(len, buffers))
        self.sent_by_round[self._round] += length
        return length

    def _count_rounds(self):
        self._round += 1
        if not self.connection.closed:
            running_reactor().call_next_round(self._count_rounds)

    def hold_next_turn(self, monkeypatch):
        """Keep the connection waiting after its next piece. Return the function that ends that."""
        reactor, held = running_reactor(), []
        call_next_round = reactor.call_next_round

        def hold(callback):
            is_ours = callback.func.__self__ is self.connection._slice
            (held.append if is_ours else call_next_round)(callback)

        def release():
            monkeypatch.setattr(reactor, "call_next_round", call_next_round)
            for callback in held:
                call_next_round(callback)

        monkeypatch.setattr(reactor, "call_next_round", hold)
        return release

    async def wait_for_first_piece(self):
        await self.live.until(lambda: self.connection._slice.has_sent_piece)


@asynccontextmanager
async def scanning(directory, other_name=OTHER_HOST):
    """Yield a scan that has not started, and a session that has just sent a small command."""
    async with serving(config_with(directory), directory) as live:
        peer = await live.log_in()
        other = await live.log_in(initiator=other_name, isid=OTHER_ISID)
        yield Scan(live, peer), other


@asynccontextmanager
async def waiting_write(scan, monkeypatch):
    """During the block, a write of the scanning host waits behind its reads. Yields its tag."""
    scan.connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * MIB)
    monkeypatch.setattr("pyiscsi_target.server.connection.PIECE_LENGTH", 4096)
    release = scan.hold_next_turn(monkeypatch)
    *_, tag = scan.start(scan.write)
    await scan.wait_for_first_piece()
    assert len(scan.connection._backlog) == READS
    assert not scan.connection._writing, "that would count as a sign of life"
    yield tag
    monkeypatch.setattr("pyiscsi_target.server.connection.PIECE_LENGTH", PIECE_LENGTH)
    release()


async def first_block(peer):
    return (await peer.command(read_16(0, 1), read_bytes=BLOCK)).data


# The rule


@pytest.mark.parametrize("read_bytes", [READ_BYTES, 3 * MIB])
async def test_a_scan_sends_one_piece_per_round_beside_another_host(tmp_path, read_bytes):
    async with scanning(tmp_path) as (scan, _):
        assert await scan.measure(read_bytes) <= PIECE_LENGTH


@pytest.mark.parametrize("other_name", [OTHER_HOST, INITIATOR], ids=["other host", "same host"])
async def test_a_copy_is_received_in_pieces_only_beside_another_host(tmp_path, other_name):
    async with scanning(tmp_path, other_name) as (scan, _):
        await first_block(scan.peer)
        lengths, engine = [], scan.connection._engine

        def recv_into(memory):
            lengths.append(len(memory))
            raise BlockingIOError

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(scan.connection, "_socket", SimpleNamespace(recv_into=recv_into))
            scan.connection._receive()
        engine.settle()
        assert (lengths == [RECEIVE_LENGTH]) == (other_name == OTHER_HOST)


async def test_a_cached_scan_reads_no_further_ahead_than_it_sends(tmp_path):
    async with scanning(tmp_path) as (scan, _):
        statistics = scan.live.app._units["disk"].statistics
        unsent = []

        def record_unsent(buffers):
            unsent.append(statistics.read_bytes - scan.sent_bytes)
            return discard(buffers)

        discard, scan.discard = scan.discard, record_unsent
        await scan.measure()
        assert max(unsent) <= READ_BYTES


async def test_reads_of_the_slow_path_are_sent_in_pieces(tmp_path):
    async with scanning(tmp_path) as (scan, _):
        store = scan.live.hold()
        measured = asyncio.create_task(scan.measure())
        for _ in range(READS):
            await store.begun.get()
        store.gate.set()
        assert await measured <= PIECE_LENGTH


async def test_cache_misses_are_submitted_between_two_turns(tmp_path, monkeypatch):
    async with scanning(tmp_path) as (scan, _):
        unit = scan.live.app._units["disk"]
        store = unit.store = MissingStore(unit.store)
        scan.connection._send = scan.discard
        release = scan.hold_next_turn(monkeypatch)
        try:
            for _ in range(2):
                scan.start()
                await scan.live.until(lambda: len(store.submitted) == READS)
                store.complete()
                assert READ_BYTES < scan.sent_bytes <= PIECE_LENGTH
        finally:
            store.complete()
            release()


async def test_two_sessions_of_one_host_take_no_turns(tmp_path):
    async with scanning(tmp_path, other_name=INITIATOR) as (scan, _):
        assert await scan.measure() >= READS * READ_BYTES


async def test_a_discovery_session_is_not_another_host(tmp_path):
    async with scanning(tmp_path, other_name=INITIATOR) as (scan, _):
        await (await scan.live.log_in(None, initiator=OTHER_HOST)).discover()
        assert await scan.measure() >= READS * READ_BYTES


async def test_turns_end_when_the_other_host_also_scans_or_falls_silent(monkeypatch):
    monkeypatch.setattr(time_slices, "RECENT_S", RECENT_S)
    monkeypatch.setattr(time_slices, "REVIEW_S", REVIEW_S)
    slices = TimeSlices()
    clock = SimpleNamespace(now_s=0.0, time=lambda: clock.now_s)
    first, second = TimeSlice(slices, None), TimeSlice(slices, None)
    for time_slice, host in ((first, INITIATOR), (second, OTHER_HOST)):
        time_slice.host, time_slice._loop = host, clock

    def first_takes_turns(*steps_of_second):
        """Repeat the steps for longer than anything counts as recent."""
        for _ in range(4):
            clock.now_s += 0.4 * RECENT_S
            for step in steps_of_second:
                step()
            first.begin()
            takes_turns = first.record_large_send()
        return takes_turns

    assert first_takes_turns(second.begin)
    assert not first_takes_turns()
    assert first_takes_turns(second.begin)
    assert not first_takes_turns(second.begin, second.record_large_send)


# What happens between two turns


@pytest.mark.parametrize("connection_count", [1, 2])
async def test_pieces_deliver_the_data_intact(tmp_path, monkeypatch, connection_count):
    monkeypatch.setattr("pyiscsi_target.server.connection.PIECE_LENGTH", 50_001)
    content = random.Random(1).randbytes(READS * READ_BYTES)
    blocks = READ_BYTES // BLOCK
    async with serving(config_with(tmp_path), tmp_path) as live:
        await live.app._units["disk"].store.write(0, [content])
        await live.log_in(initiator=OTHER_HOST)
        with Connections(live.address()) as session:
            peers = await session.open(connection_count)
            tags_by_peer = {peer: {} for peer in peers}
            for number in range(READS):
                peer = peers[number % connection_count]
                tag, pdu = peer.scsi(read_16(number * blocks, blocks), read_bytes=READ_BYTES)
                tags_by_peer[peer][tag] = number * READ_BYTES
                peer.send_now(pdu)
            for peer, offsets in tags_by_peer.items():
                for tag, offset in offsets.items():
                    assert (await peer.finish(tag)).data == content[offset : offset + READ_BYTES]


async def test_a_write_that_was_fenced_while_it_waited_is_rejected(tmp_path, monkeypatch):
    async with scanning(tmp_path) as (scan, other):
        await reserve_out(scan.peer, REGISTER, 0, 1)
        await reserve_out(scan.peer, RESERVE, 1)
        await reserve_out(other, REGISTER, 0, 2)
        async with waiting_write(scan, monkeypatch) as tag:
            await reserve_out(other, PREEMPT, 2, 1)
        assert (await scan.peer.finish(tag)).status == Status.RESERVATION_CONFLICT
        assert await first_block(other) == bytes(BLOCK)


async def test_an_abort_overtakes_the_turns(tmp_path, monkeypatch):
    async with scanning(tmp_path) as (scan, other):
        async with waiting_write(scan, monkeypatch) as tag:
            abort_tag, abort = scan.peer.management(TaskManagement.ABORT_TASK, tag=tag)
            await scan.peer.send(abort)
            await scan.live.until(lambda: len(scan.connection._backlog) < READS)
        assert (await scan.peer.finish(abort_tag)).pdu.response == 0
        await scan.peer.ready()
        assert tag not in scan.peer.finished
        assert await first_block(other) == bytes(BLOCK)


async def test_no_command_starts_after_a_cold_reset(tmp_path, monkeypatch):
    """Neither one that waits for its turn, nor one that has arrived together with the request."""
    async with scanning(tmp_path) as (scan, other):
        async with waiting_write(scan, monkeypatch):
            tag, reset = other.management(TaskManagement.TARGET_COLD_RESET)
            _, ready = other.scsi(bytes(6))  # would consume the unit attention
            _, write = other.scsi(write_16(0, 1), data=b"o" * BLOCK, immediate_bytes=BLOCK)
            other.send_now(reset, ready, write)
            assert (await other.finish(tag)).pdu.response == 0
            assert scan.connection.closed
        assert await first_block(await scan.live.log_in()) == bytes(BLOCK)


async def test_the_last_pdu_before_a_close_does_not_wait_for_a_turn(tmp_path, monkeypatch):
    async with scanning(tmp_path) as (scan, _), waiting_write(scan, monkeypatch):
        scan.connection._send = scan.discard
        scan.connection.announce_drop()
        assert not scan.connection._engine.outgoing


async def test_a_frozen_connection_takes_no_turn_until_it_thaws(tmp_path, monkeypatch):
    async with scanning(tmp_path) as (scan, other):
        async with waiting_write(scan, monkeypatch) as tag:
            scan.live.app.faults.add({"freeze": True, "initiator": INITIATOR})
        for _ in range(2 * READS):  # each takes at least a round
            assert await first_block(other) == bytes(BLOCK)
        scan.live.app.faults.clear()
        assert (await scan.peer.finish(tag)).status == Status.GOOD


async def test_turns_continue_without_memory(tmp_path):
    async with scanning(tmp_path) as (scan, _):
        scan.live.exhaust_memory()
        for tag in scan.start():
            assert len((await scan.peer.finish(tag)).data) == READ_BYTES


async def test_a_slow_reader_waits_for_its_socket_instead_of_turns(tmp_path):
    """Otherwise the server would spin, and never see the socket become writable."""
    async with scanning(tmp_path) as (scan, _):
        connection = scan.connection
        connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        tags = scan.start()
        await scan.live.until(lambda: connection._writing)
        await scan.live.until(lambda: not connection._slice.is_next_scheduled)
        for tag in tags:
            assert len((await scan.peer.finish(tag)).data) == READ_BYTES


async def test_turns_resume_when_a_full_socket_has_room_again(tmp_path, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.server.connection.PIECE_LENGTH", 4096)
    async with scanning(tmp_path) as (scan, _):
        connection = scan.connection
        connection._send = send_nothing
        release = scan.hold_next_turn(monkeypatch)
        scan.start()
        await scan.live.until(lambda: connection._writing)
        connection._send = scan.discard
        await scan.live.until(lambda: not connection._writing)
        assert scan.sent_bytes == 4096
        release()
