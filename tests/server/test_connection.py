"""One connection: partial sends, limits on memory, and commands that finish later."""

import asyncio
import contextlib
import random
import socket

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import FINAL, IMMEDIATE, RESERVED_TAG, Opcode, TaskManagement
from pyiscsi_target.iscsi.pdu import DataOut, ScsiCommand, TaskManagementRequest
from pyiscsi_target.scsi.scheduling.queue_slots import SLOTS_MIN
from pyiscsi_target.scsi.task import TaskAttribute
from pyiscsi_target.server.limits import connection_memory, memory_budget, time_slices
from pyiscsi_target.server.limits.connection_memory import UNSENT_LENGTH_MAX
from pyiscsi_target.storage.file.engine import inline
from tests.support.protocol.pdus import frame
from tests.support.servers.live import MIB, config_of, serving

BLOCKS_PER_MIB = MIB // 512
HELD_FROM = 32 * MIB
HELD_LBA = HELD_FROM // 512


def fill(directory, seed, length=64 * MIB):
    """Write a disk image in which every MiB differs, and return its content."""
    content = (random.Random(seed).randbytes(MIB + 4096 + 512) * (length // MIB))[:length]
    (directory / "disk.img").write_bytes(content)
    return content


def connection_of(live):
    (connection,) = live.app.connections.open
    return connection


def queued_bytes(connection):
    return sum(map(len, connection._engine.outgoing))


def shrink_send_buffers(live):
    """Shrink the server's send buffers. Accepted sockets inherit the size."""
    for listener in live.app._portals.listeners.values():
        listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)


# Sending


async def read_slowly(live, content, commands):
    """Read far more than the sockets can hold, and wait before receiving it."""
    peer = await live.connect(receive_buffer=8192)
    await peer.log_in()
    await peer.ready()
    connection = connection_of(live)
    requests = [
        peer.scsi(read_16(n * BLOCKS_PER_MIB, BLOCKS_PER_MIB), read_bytes=MIB)
        for n in range(commands)
    ]
    peer.send_now(*[pdu for _, pdu in requests])
    await live.until(lambda: bool(connection._backlog))
    # One command more than the bound may be queued, and its headers.
    assert queued_bytes(connection) < UNSENT_LENGTH_MAX + MIB + 65536
    for n, (tag, _) in enumerate(requests):
        done = await peer.finish(tag)
        assert done.status == 0
        assert done.data == content[n * MIB : (n + 1) * MIB]
        assert queued_bytes(connection) < UNSENT_LENGTH_MAX + MIB + 65536
    assert peer.finished[-commands:] == [tag for tag, _ in requests]


@pytest.mark.slow
async def test_a_slow_reader_needs_limited_memory(tmp_path, monkeypatch, quiet_machine, fast_drive):
    # The bound is for inline reads, but RWF_NOWAIT can decline even a read that is cached.
    monkeypatch.setattr(inline, "takes_nowait", lambda fd: False)
    content = fill(tmp_path, seed=1)
    async with serving(config_of(tmp_path), tmp_path) as live:
        shrink_send_buffers(live)
        await read_slowly(live, content, commands=24)
        await live.until(lambda: not connection_of(live)._engine.outgoing)
        memory = connection_of(live)._memory
        assert (memory.unsent_length, memory.pending_length, memory._arena) == (0, 0, None)


async def pump(peer, pdus, limit):
    """Send without reading until `limit` or until the server stops, and return the byte count."""
    sent = refused = 0
    view = memoryview(pdus)
    while refused < 500:
        try:
            sent += peer.socket.send(view[sent % len(view) :]) if sent < limit else 0
            refused = 0 if sent < limit else refused + 1
        except BlockingIOError:
            refused += 1
        await asyncio.sleep(0)
    return sent


async def test_unread_ping_responses_use_limited_memory(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        shrink_send_buffers(live)
        peer = await live.log_in()
        _, pdu = peer.nop_out(bytes(65536))
        assert await pump(peer, pdu, 64 * MIB) < 64 * MIB
        assert queued_bytes(connection_of(live)) < 16 * MIB


@pytest.mark.slow
async def test_unread_command_responses_use_limited_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(connection_memory, "UNSENT_LENGTH_MAX", 262144)
    async with serving(config_of(tmp_path), tmp_path) as live:
        shrink_send_buffers(live)
        peer = await live.connect(receive_buffer=8192)
        await peer.log_in()
        await peer.ready()
        pdus = b"".join(peer.scsi(bytes(6))[1] for _ in range(120_000))
        await pump(peer, pdus, len(pdus))  # sockets may hold all of it
        assert queued_bytes(connection_of(live)) < MIB


# Time slices


@pytest.mark.slow
async def test_a_full_receive_buffer_does_not_block_other_connections(tmp_path, monkeypatch):
    monkeypatch.setattr(time_slices, "TIME_SLICE_S", -1.0)
    async with serving(config_of(tmp_path), tmp_path) as live:
        busy = await live.log_in()
        connection = connection_of(live)
        other = await live.log_in(isid=bytes(5) + b"\x01")
        pings = [busy.nop_out(b"") for _ in range(5000)]
        busy.send_now(*[pdu for _, pdu in pings])
        assert (await other.command(bytes(6))).status == 0
        assert connection._engine.unread, "most of it is still to be done"
        for tag, _ in pings:
            await busy.finish(tag)
        assert busy.finished[-5000:] == [tag for tag, _ in pings]


@pytest.mark.slow
async def test_very_short_time_slices_do_not_change_the_result(tmp_path, monkeypatch):
    """Commands that complete inline run in order, wherever a time slice ends."""
    monkeypatch.setattr(time_slices, "TIME_SLICE_S", -1.0)
    monkeypatch.setattr(time_slices, "FLUSH_LENGTH", 8192)
    disks = {"disk": {"path": "ram:", "size": 64 * 512}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in(keys={"MaxRecvDataSegmentLength": "512"})
        source = random.Random(8)
        model, requests = bytearray(64 * 512), []
        for _ in range(120):
            lba, blocks = source.randrange(32), source.randrange(1, 33)
            start, end = lba * 512, (lba + blocks) * 512
            if source.randrange(2):
                data = source.randbytes(end - start)
                model[start:end] = data
                write = peer.scsi(write_16(lba, blocks), data=data, immediate_bytes=len(data))
                requests.append((*write, b""))
            else:
                read = peer.scsi(read_16(lba, blocks), read_bytes=end - start)
                requests.append((*read, bytes(model[start:end])))
        await peer.send(*[pdu for _, pdu, _ in requests])
        for tag, _, expected in requests:
            done = await peer.finish(tag)
            assert (done.status, done.data) == (0, expected)


# Commands that finish later


@pytest.mark.slow
async def test_fast_commands_do_not_wait_for_slow_ones(tmp_path):
    content = fill(tmp_path, seed=4)
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold(held_from=HELD_FROM)
        slow = [peer.scsi(read_16(HELD_LBA + n * 8, 8), read_bytes=4096) for n in range(20)]
        quick = [peer.scsi(read_16(n * 8, 8), read_bytes=4096) for n in range(20)]
        peer.send_now(*[pdu for pair in zip(slow, quick, strict=True) for _, pdu in pair])
        for n, (tag, _) in enumerate(quick):
            assert (await peer.finish(tag)).data == content[n * 4096 : (n + 1) * 4096]
        assert store.begun.qsize() == SLOTS_MIN  # the other slow ones wait for a slot
        store.gate.set()
        for n, (tag, _) in enumerate(slow):
            offset = HELD_FROM + n * 4096
            assert (await peer.finish(tag)).data == content[offset : offset + 4096]


async def test_a_slow_write_keeps_its_data(tmp_path):
    """Its immediate data is copied before the receive buffer is used again."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=bytes(5) + b"\x01")
        store = live.hold(held_from=HELD_FROM)
        data = random.Random(5).randbytes(65536)
        tag, pdu = peer.scsi(write_16(HELD_LBA, 128), data=data, immediate_bytes=65536)
        await peer.send(pdu)
        await store.begun.get()
        for session in (peer, other):
            noise = bytes([255]) * 65536
            assert (
                await session.command(write_16(0, 128), data=noise, immediate_bytes=65536)
            ).status == 0
        store.gate.set()
        assert (await peer.finish(tag)).status == 0
        assert (await peer.command(read_16(HELD_LBA, 128), read_bytes=65536)).data == data


async def test_postponed_commands_keep_their_data_and_order(tmp_path, monkeypatch):
    """While there is no memory, commands wait. Then all are executed in order."""
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 65536)
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.exhaust_memory()
        peer, other = await live.log_in(), await live.log_in(isid=bytes(5) + b"\x01")
        store = live.hold(held_from=HELD_FROM)
        source = random.Random(6)
        chunks = [source.randbytes(4096) for _ in range(30)]
        first, held = peer.scsi(
            write_16(HELD_LBA, 128), data=bytes([7]) * 65536, immediate_bytes=65536
        )
        writes = [
            # every block twice: the later of two writes must win
            peer.scsi(write_16(n % 15 * 8, 8), data=chunk, immediate_bytes=4096)
            for n, chunk in enumerate(chunks)
        ]
        peer.send_now(held, *[pdu for _, pdu in writes])
        await store.begun.get()
        noise = bytes([255]) * 65536
        assert (
            await other.command(write_16(4096, 128), data=noise, immediate_bytes=65536)
        ).status == 0
        assert (await other.command(read_16(0, 120), read_bytes=61440)).data == bytes(61440)
        store.gate.set()
        for tag in (first, *[tag for tag, _ in writes]):
            assert (await peer.finish(tag)).status == 0
        content = await peer.command(read_16(0, 120), read_bytes=61440)
        assert content.data == b"".join(chunks[15:])
        assert (await peer.command(read_16(HELD_LBA, 128), read_bytes=65536)).data == bytes(
            [7]
        ) * 65536


async def test_backlog_resumes_after_a_large_response(tmp_path, monkeypatch):
    """This holds even if it is sent immediately, so that no writable event follows."""
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 4096)
    monkeypatch.setattr(connection_memory, "UNSENT_LENGTH_MAX", 4096)
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.exhaust_memory()
        peer = await live.log_in()
        store = live.hold(held_from=HELD_FROM)
        large, first = peer.scsi(read_16(HELD_LBA, 128), read_bytes=65536)
        after, second = peer.scsi(read_16(0, 1), read_bytes=512)
        peer.send_now(first, second)
        await store.begun.get()
        store.gate.set()
        assert len((await peer.finish(large)).data) == 65536
        assert (await peer.finish(after)).status == 0


async def test_an_ordered_command_does_not_block_the_data_of_a_write(tmp_path, monkeypatch):
    """The ORDERED command waits for the write, so the write must not wait for it."""
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 4096)
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.exhaust_memory()
        peer = await live.log_in()
        data = bytes([7]) * 4096
        first, write = peer.scsi(write_16(0, 8), data=data, serve=False)
        await peer.send(write)
        r2t = await peer.r2t()
        ordered = [
            peer.scsi(read_16(0, 128), read_bytes=65536, attribute=int(TaskAttribute.ORDERED))
            for _ in range(3)
        ]
        await peer.send(*[pdu for _, pdu in ordered])
        for _ in range(50):
            await asyncio.sleep(0)
        await peer.send(peer.data_out(r2t, data))
        assert (await peer.finish(first)).status == 0
        for tag, _ in ordered:
            assert (await peer.finish(tag)).data[:4096] == data


# Closing a connection


async def test_lost_connection_is_kept_until_its_commands_complete(tmp_path):
    """RFC 7143 7.14: A lost connection terminates its session and tasks (recovery level 0)."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold(held_from=HELD_FROM)
        reads = [peer.scsi(read_16(HELD_LBA + n, 1), read_bytes=512)[1] for n in range(8)]
        _, write = peer.scsi(write_16(HELD_LBA + 64, 1), data=bytes(512), immediate_bytes=512)
        await peer.send(*reads, write)
        for _ in range(9):
            await store.begun.get()
        peer.reset()
        await live.until(lambda: bool(live.events("connection_lost")))
        assert live.app.connections.open, "the connection is there until its commands have ended"
        store.gate.set()
        await live.until(lambda: not live.app.connections.open)


@pytest.mark.slow
@pytest.mark.parametrize("sent_bytes", [0, 48, 48 + 4096])
async def test_partial_burst_of_a_lost_connection_is_not_written(tmp_path, sent_bytes):
    content = fill(tmp_path, seed=7, length=8 * MIB)
    disks = {"disk": {"path": "disk.img"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        data = bytes(MIB)
        _, pdu = peer.scsi(write_16(0, BLOCKS_PER_MIB), data=data, serve=False)
        await peer.send(pdu)
        burst = peer.data_out(await peer.r2t(), data)
        await peer.send(burst[:sent_bytes])
        peer.reset()
        await live.until(lambda: not live.app.connections.open)
        again = await live.log_in()
        torn = await again.command(read_16(0, BLOCKS_PER_MIB), read_bytes=MIB)
        assert torn.data == content[:MIB], "not a block of it was written"


async def test_lost_connection_with_queued_responses_is_released(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        shrink_send_buffers(live)
        peer = await live.log_in()
        pdus = [
            peer.scsi(read_16(n * BLOCKS_PER_MIB, BLOCKS_PER_MIB), read_bytes=MIB)[1]
            for n in range(30)
        ]
        await peer.send(*pdus)
        await live.until(lambda: bool(connection_of(live)._backlog))
        peer.reset()
        await live.until(lambda: not live.app.connections.open)


async def test_no_command_begins_after_a_failed_send(tmp_path, quiet_machine):
    """A read and a write arrive together, and the read's response cannot be sent."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold(held_from=HELD_FROM)
        _, read = peer.scsi(read_16(0, 2 * BLOCKS_PER_MIB), read_bytes=2 * MIB)
        _, write = peer.scsi(write_16(HELD_LBA, 1), data=bytes([1]) * 512, immediate_bytes=512)
        peer.send_now(read, write)
        peer.reset()
        await live.until(lambda: bool(live.events("connection_lost")))
        await asyncio.sleep(0)
        assert store.begun.empty()
        store.gate.set()


async def test_a_half_closed_connection_is_closed(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        peer.socket.shutdown(socket.SHUT_WR)
        await peer.wait_closed()
        (lost,) = live.events("connection_lost")
        assert lost["reason"] == "closed by the initiator"


async def test_discovery_without_a_logout_is_not_logged_as_lost(tmp_path):
    """open-iscsi closes its discovery sessions like this."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in(None)
        await peer.discover()
        peer.socket.close()
        await live.until(lambda: not live.app.connections.open)
        assert not live.events("connection_lost")


@pytest.mark.slow
async def test_commands_after_a_logout_are_not_executed(tmp_path):
    """RFC 7143 11.14: A logout terminates all pending commands of its session."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        logout, logout_pdu = peer.logout_request()
        _, write = peer.scsi(write_16(0, 1), data=bytes([1]) * 512, immediate_bytes=512)
        peer.send_now(logout_pdu, write)
        assert (await peer.finish(logout)).pdu.response == 0
        await peer.wait_closed()
        again = await live.log_in()
        assert (await again.command(read_16(0, 1), read_bytes=512)).data == bytes(512)


async def test_a_logout_terminates_running_commands(tmp_path):
    """RFC 7143 section 11.14: nothing is answered after the Logout Response."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold()
        _, read = peer.scsi(read_16(0, 1), read_bytes=512)
        await peer.send(read)
        await store.begun.get()
        logout, logout_pdu = peer.logout_request()
        await peer.send(logout_pdu)
        assert (await peer.finish(logout)).pdu.response == 0
        store.gate.set()
        await peer.wait_closed()
        assert peer.finished[-1] == logout


async def log_out_unread(live):
    """Return an initiator that has logged out but does not read, so its connection stays open."""
    shrink_send_buffers(live)
    peer = await live.connect(receive_buffer=8192)
    await peer.log_in()
    await peer.ready()
    reads = [peer.scsi(read_16(0, BLOCKS_PER_MIB), read_bytes=MIB)[1] for _ in range(4)]
    await peer.send(*reads, peer.logout_request()[1])
    return peer


@pytest.mark.slow
async def test_nothing_follows_the_logout_response(tmp_path):
    """This includes responses to late commands and to task management."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        shrink_send_buffers(live)
        peer = await live.connect(receive_buffer=8192)
        await peer.log_in()
        await peer.ready()
        store = live.hold(held_from=HELD_FROM)
        held = peer.scsi(read_16(HELD_LBA, 1), read_bytes=512)
        reads = [peer.scsi(read_16(0, BLOCKS_PER_MIB), read_bytes=MIB)[1] for _ in range(4)]
        logout, logout_pdu = peer.logout_request()
        await peer.send(
            held[1], *reads, peer.management(TaskManagement.ABORT_TASK_SET)[1], logout_pdu
        )
        await live.until(lambda: connection_of(live).closing)
        store.gate.set()
        for _ in range(20):
            await asyncio.sleep(0)
        await peer.take_all()
        assert peer.finished[-1] == logout


@pytest.mark.slow
async def test_a_drain_sends_nothing_after_the_logout_response(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await log_out_unread(live)
        await live.until(lambda: connection_of(live).closing)
        drain = asyncio.create_task(live.drain())
        await peer.take_all()
        await drain
        assert not peer.messages


async def test_internal_error_closes_the_connection(tmp_path, monkeypatch):
    """Its state is unknown, so the initiator must log in again. The error is logged."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        (device,) = live.app.running.devices.values()
        monkeypatch.setattr(device, "execute", lambda task: 1 // 0)
        _, pdu = peer.scsi(bytes(6))
        await peer.send(pdu)
        await peer.wait_closed()
        live.allowed_error = "internal_error"
        assert len(live.events("internal_error")) == 1


async def test_protocol_error_closes_only_its_session(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=bytes(5) + b"\x01")
        await peer.send(bytes([Opcode.SCSI_COMMAND, 0x80, 0, 0, 0, 0xFF, 0xFF, 0xFF]) + bytes(40))
        await peer.wait_closed()
        (failed,) = live.events("protocol_error")
        assert "DataSegmentLength" in str(failed["reason"])
        assert (await other.command(bytes(6))).status == 0


# Random PDUs


def random_pdu(source, peer):
    """A PDU with valid fields in random combinations."""
    tag = source.randrange(4)
    flags = source.choice([FINAL, FINAL, 0])
    lun = source.choice([0, 0, 0, 1 << 48, 0xC101 << 48])
    length = source.choice([0, 0, 512, 4096, 65536])
    immediate = IMMEDIATE if source.random() < 0.2 else 0
    data = bytes(source.choice([0, 0, 512, 4096]))
    kind = source.randrange(9)
    if kind < 4:
        lba = source.choice([0, 8, HELD_LBA, HELD_LBA + 8])
        cdb = source.choice([read_16, write_16])(lba, source.choice([0, 1, 8, 128]))
        flags |= source.choice([0x40, 0x20, 0x20, 0x60, 0]) | source.choice([1, 1, 2, 3, 4])
        opcode = Opcode.SCSI_COMMAND | immediate
        pdu = ScsiCommand(opcode, flags, 0, lun, tag, length, peer.cmd_sn, cdb=cdb)
        if not immediate:
            peer.cmd_sn += source.choice([1, 1, 1, 1, 0, 2])
        return frame(pdu, data)
    if kind < 6:
        ttt = source.choice([RESERVED_TAG, source.randrange(8)])
        offset = source.choice([0, 512, 4096])
        return frame(DataOut(Opcode.DATA_OUT, flags, 0, lun, tag, ttt, 0, 0, offset), data)
    if kind == 6:
        function = source.randrange(1, 7)
        opcode = Opcode.TASK_MANAGEMENT_REQUEST | IMMEDIATE
        request = TaskManagementRequest(opcode, FINAL | function, 0, lun, 50 + tag, tag)
        request.cmd_sn = peer.cmd_sn
        request.ref_cmd_sn = peer.cmd_sn - source.randrange(3)
        return frame(request)
    if kind == 7:
        return peer.nop_out(data)[1]
    return peer.text([("SendTargets", source.choice(["All", "", "x"]))])[1]


async def send_random_pdus(live, source):
    peer = await live.log_in()
    with contextlib.suppress(OSError):
        for _ in range(60):
            await peer.send(*[random_pdu(source, peer) for _ in range(source.randrange(1, 12))])
            await asyncio.sleep(0)
    peer.close()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_random_pdus_cause_no_errors_or_leaks(tmp_path, monkeypatch, seed):
    """Other initiators are still served."""
    source = random.Random(seed)
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", source.choice([4096, 1 << 17]))
    async with serving(config_of(tmp_path), tmp_path) as live:
        if source.randrange(2):
            live.exhaust_memory()
        healthy = await live.log_in(initiator="iqn.2026-11.example.test:honest")
        store = live.hold(held_from=HELD_FROM)
        for _ in range(10):
            await send_random_pdus(live, source)
            store.gate.set()
            await live.until(lambda: len(live.app.connections.open) == 1)
            store.gate.clear()
            await healthy.ready()
            done = await healthy.command(read_16(16, 1), read_bytes=512)
            assert (done.status, len(done.data)) == (0, 512)
        store.gate.set()
