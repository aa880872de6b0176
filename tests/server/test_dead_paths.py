"""A multipath host loses a path while the server still has unstarted commands from it.

The host retries its writes on the other path and then writes newer data. An old write that runs
after that would destroy the newer data.
"""

import asyncio
import contextlib
import socket
from functools import partial

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import RESERVED_TAG
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.server.limits import memory_budget
from pyiscsi_target.server.transport.liveness import (
    LINGER_MS,
    NO_RESPONSE_S,
    PING_S,
    has_full_window,
)
from pyiscsi_target.storage.base import THREADS_PER_STORE
from tests.support.servers.live import config_of, serving
from tests.support.storage.logical_unit import settle
from tests.support.system.capabilities import TCP_COUNTERS, needs
from tests.support.system.clock import ManualClock

BLOCK = 512
OTHER_ISID = bytes(5) + b"\x01"
LONG_S = 12


def was_checked(contact, due_s):
    return contact.checked_at_s >= due_s


async def pass_time(live, monkeypatch, seconds, answering=None):
    """Advance the event loop's clock one second at a time, while a peer answers pings."""
    loop = asyncio.get_running_loop()
    now, passed_s = loop.time, 0
    monkeypatch.setattr(loop, "time", lambda: now() + passed_s)
    for _ in range(seconds):
        passed_s += 1
        due_s = loop.time()
        for connection in live.app.connections.open:
            contact = connection._liveness
            await live.until(partial(was_checked, contact, due_s))
        with contextlib.suppress(BlockingIOError):
            while answering is not None and answering.socket.recv(1, socket.MSG_PEEK):
                await answering.receive_one()


async def write(peer, lba, letter):
    return (await peer.command(write_16(lba, 1), data=letter * BLOCK, immediate_bytes=BLOCK)).status


async def content(peer, lba):
    return (await peer.command(read_16(lba, 1), read_bytes=BLOCK)).data[:1]


@pytest.mark.slow
async def test_unread_write_of_a_dead_path_never_overwrites_newer_data(tmp_path, monkeypatch):
    """The server has no memory to read it while the disk is stalled."""
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 65536)
    monkeypatch.setattr(memory_budget, "EXCEEDING_MAX", 0)
    async with serving(config_of(tmp_path), tmp_path) as live:
        for listener in live.app._portals.listeners.values():
            listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        dead, alive = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        store, memory = live.hold(), live.app.connections.memory
        free_length, memory.free_length = memory.free_length, 0
        try:
            requests = [
                dead.scsi(write_16(n * 128, 128), data=b"o" * 65536, immediate_bytes=65536)
                for n in range(120)
            ]
            sent = await dead.send_what_fits(*[pdu for _, pdu in requests])
            complete = sent // len(requests[0][1])
            assert 8 < complete < len(requests), "the socket takes no more"
            await pass_time(live, monkeypatch, LONG_S)
        finally:
            store.gate.set()
            memory.free_length += free_length
            memory.changed()
        lbas = [n * 128 for n in range(complete)[-8:]]
        for letter in (b"1", b"2"):
            assert {await write(alive, lba, letter) for lba in lbas} == {Status.GOOD}
        for tag, _ in requests[:complete]:
            await dead.finish(tag)
        assert {await content(alive, lba) for lba in lbas} == {b"2"}


async def begin(peer, store, lba, letter):
    """Start a write that stalls in the disk."""
    tag, pdu = peer.scsi(write_16(lba, 1), data=letter * BLOCK, immediate_bytes=BLOCK)
    await peer.send(pdu)
    await store.begun.get()
    return tag


@pytest.mark.slow
async def test_queued_writes_of_a_dead_path_must_be_retried(tmp_path, monkeypatch):
    """Some of its writes have started, and later writes to those blocks wait for them. The live
    path answers pings, so its writes wait instead of failing.
    """
    async with serving(config_of(tmp_path), tmp_path) as live:
        dead, alive = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        store = live.hold()
        try:
            begun = [await begin(dead, store, lba, b"o") for lba in range(THREADS_PER_STORE)]
            waiting = [
                dead.scsi(write_16(lba, 1), data=b"o" * BLOCK, immediate_bytes=BLOCK)
                for lba in range(100, 110)
            ]
            await dead.send(*[pdu for _, pdu in waiting])
            repeated = [
                alive.scsi(write_16(lba, 1), data=b"1" * BLOCK, immediate_bytes=BLOCK)
                for lba in (0, 100)
            ]
            tasks = live.app._units["disk"].tasks
            await live.until(lambda: len(tasks.unfinished) == len(begun) + len(waiting))
            await pass_time(live, monkeypatch, LONG_S)
            await alive.send(*[pdu for _, pdu in repeated])
            await live.until(
                lambda: len(tasks.unfinished) == len(begun) + len(waiting) + len(repeated)
            )
            await pass_time(live, monkeypatch, LONG_S, answering=alive)
            assert store.begun.empty()
        finally:
            store.gate.set()
        assert {(await alive.finish(tag)).status for tag, _ in repeated} == {Status.GOOD}
        assert {await write(alive, lba, b"2") for lba in (0, 100)} == {Status.GOOD}
        assert {(await dead.finish(tag)).status for tag in begun} == {Status.GOOD}
        assert {(await dead.finish(tag)).must_retry for tag, _ in waiting} == {True}
        assert {await content(alive, lba) for lba in (0, 100)} == {b"2"}
        assert await write(dead, 100, b"3") == Status.GOOD, "it has answered"


async def pause(live, monkeypatch, peer, pdu, first):
    """Pause the server for 6 s while a command arrives. `first` is what runs first afterwards."""
    loop = asyncio.get_running_loop()
    now = loop.time
    peer.send_now(pdu)
    monkeypatch.setattr(loop, "time", lambda: now() + 6)
    (connection,) = live.app.connections.open
    if first == "timer":
        live.app.connections._check()
    elif first == "writable":
        connection._on_writable()


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("first", ["readable", "timer", "writable"])
@pytest.mark.parametrize("answers_pings", [True, False])
async def test_write_that_arrives_during_a_pause_must_be_retried(
    tmp_path, monkeypatch, first, answers_pings
):
    """Its age is unknown. The initiator's retry succeeds, even if it ignores pings."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        peer.answers_pings = answers_pings
        stale = [
            peer.scsi(write_16(n, 1), data=b"o" * BLOCK, immediate_bytes=BLOCK) for n in (0, 1)
        ]
        await pause(live, monkeypatch, peer, b"".join(pdu for _, pdu in stale), first)
        assert [(await peer.finish(tag)).must_retry for tag, _ in stale] == [True] * 2
        assert len(peer.pings) == 1
        assert await write(peer, 0, b"n") == Status.GOOD
        assert [await content(peer, lba) for lba in (0, 1)] == [b"n", b"\0"]


@pytest.mark.slow
async def test_virtualbox_loses_no_write_or_flush_during_a_pause(tmp_path, monkeypatch):
    """It ignores the status. After sense data, it repeats a write, but not a flush."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        writes = [
            partial(peer.scsi, write_16(n, 1), data=b"v" * BLOCK, immediate_bytes=BLOCK)
            for n in range(8)
        ]
        sent = [one() for one in writes]
        flush_tag, flush = peer.scsi(bytes([0x35]) + bytes(9))
        await pause(live, monkeypatch, peer, b"".join(pdu for _, pdu in sent) + flush, "readable")
        for again, (tag, _) in zip(writes, sent, strict=True):
            if (await peer.finish(tag)).data:  # sense data
                tag, pdu = again()
                await peer.send(pdu)
                assert not (await peer.finish(tag)).data
        assert (await peer.finish(flush_tag)).status == Status.GOOD
        assert [await content(peer, lba) for lba in range(8)] == [b"v"] * 8


@pytest.mark.slow
@pytest.mark.parametrize("first", ["readable", "timer"])
async def test_read_that_arrives_during_a_pause_succeeds(tmp_path, monkeypatch, first):
    """A read is harmless. iPXE sends one, and ignores pings."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        peer.answers_pings = False
        tag, pdu = peer.scsi(read_16(0, 1), read_bytes=BLOCK)
        await pause(live, monkeypatch, peer, pdu, first)
        assert (await peer.finish(tag)).data == bytes(BLOCK)
        assert await write(peer, 0, b"n") == Status.GOOD


@pytest.mark.slow
async def test_new_connection_clears_the_doubt_about_a_path(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        old = await live.log_in()
        (session,) = live.app.connections.sessions.by_tsih.values()
        assert session.device is not None
        assert session.nexus is not None
        session.device.set_in_doubt(session.nexus, True)
        new = await (await live.connect()).log_in(tsih=old.tsih)
        assert await write(new, 0, b"n") == Status.GOOD


@pytest.mark.slow
async def test_pings_do_not_top_up_the_socket_of_a_slow_reader(tmp_path):
    """Otherwise it never becomes writable, which without TCP_INFO is the only sign of life."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await (await live.connect(receive_buffer=8192)).log_in()
        await peer.ready()
        (connection,) = live.app.connections.open
        connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        tag, pdu = peer.scsi(read_16(0, 256), read_bytes=256 * BLOCK)
        await peer.send(pdu)
        await live.until(lambda: connection._writing and not connection._slice.is_next_scheduled)
        connection.probe()
        assert not connection._slice.is_next_scheduled
        await peer.finish(tag)
        assert await peer.receive_one() == peer.pings[0]


async def is_reset(peer):
    """Read until the connection ends, and return whether it ended with RST."""
    try:
        while await asyncio.get_running_loop().sock_recv(peer.socket, 4096):
            pass
    except ConnectionResetError:
        return True
    return False


async def test_only_abandoned_connections_are_reset(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        now_s = asyncio.get_running_loop().time()
        server = live.app.running.config.server

        timed_out = await live.log_in()
        (connection,) = live.app.connections.open
        connection.check(now_s + 100, server, 60.0)
        connection.check(now_s + 200, server, 60.0)
        assert await is_reset(timed_out)

        replaced, logged_out = await live.log_in(), await live.log_in()
        assert await is_reset(replaced)
        tag, pdu = logged_out.logout_request()
        await logged_out.send(pdu)
        await logged_out.finish(tag)
        assert not await is_reset(logged_out)

        silent, responding = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        connection = live.app.connections.sessions.by_tsih[silent.tsih].connection
        connection.received_at_s = now_s - 20
        connection._liveness.asked(now_s - 10, connection.received_at_s)
        live.app.connections.close("an administrator's command")
        assert await is_reset(silent)
        assert not await is_reset(responding)


@pytest.mark.slow
async def test_shutdown_resets_only_the_connection_of_a_host_that_is_off(tmp_path, monkeypatch):
    """Neither host logs out, but the live one replies to a ping."""
    async with serving(config_of(tmp_path, server={"poll_us": 0}), tmp_path) as live:
        off, alive = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        connections = live.app.connections
        connection = connections.sessions.by_tsih[alive.tsih].connection
        with monkeypatch.context() as patch:
            clock = ManualClock(patch)
            connections.request_logout(NO_RESPONSE_S)
            await alive.receive_one()
            clock.elapsed_s = PING_S
            await settle()
            assert connection._engine._ping_ttt != RESERVED_TAG
            await alive.receive_one()
            await live.until(lambda: connection.silent_s == 0)
            clock.elapsed_s = NO_RESPONSE_S
            with connection._socket.dup() as closed:
                connections.close("the server is stopping")
                assert closed.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == LINGER_MS
        assert await is_reset(off)
        assert not await is_reset(alive)


@pytest.mark.slow
@needs(TCP_COUNTERS)
async def test_host_that_reads_only_after_the_shutdown_gets_its_responses(tmp_path, monkeypatch):
    async with serving(config_of(tmp_path, server={"poll_us": 0}), tmp_path) as live:
        peer = await (await live.connect(receive_buffer=8192)).log_in()
        await peer.ready()
        (connection,) = live.app.connections.open
        tag, pdu = peer.scsi(read_16(0, 64), read_bytes=64 * BLOCK)
        await peer.send(pdu)
        await live.until(lambda: has_full_window(connection._socket))
        with monkeypatch.context() as patch:
            clock = ManualClock(patch)
            live.app.connections.request_logout(NO_RESPONSE_S)
            clock.elapsed_s = NO_RESPONSE_S
            live.app.connections.close("the server is stopping")
        assert (await peer.finish(tag)).data == bytes(64 * BLOCK)
