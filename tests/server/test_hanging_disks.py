"""When a disk hangs, its hosts keep their sessions and their other disks.

Even then, no command of an old session reaches the disk after a command of a new one.
"""

import asyncio
import math
import threading
from typing import Any

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.handlers import pause
from pyiscsi_target.admin.monitoring.active_alerts import ActiveAlerts
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.disks import served as served_disks
from pyiscsi_target.disks.disk import ServedDisk
from pyiscsi_target.disks.maintenance import watch as disk_watch
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.scsi.scheduling import task_set
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.file.engine.aio import AioContext
from pyiscsi_target.storage.open import open_image
from tests.support.protocol.peer import Peer
from tests.support.protocol.reserving import (
    PREEMPT,
    REGISTER,
    RESERVE,
    persistent_reserve_out,
    reserve_out,
)
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.short_pauses import shorten_pauses

BLOCK = 512
DISKS = {name: {"path": f"{name}.img", "size": 4 * MIB} for name in ("hanging", "working")}
HANGING, WORKING = 0, 1  # LUNs
OTHER_ISID = bytes(5) + b"\x01"
COMPLETE = 0
CONFLICT = 0x18
SYNCHRONIZE_CACHE = bytes([0x35]) + bytes(9)
VERIFY = bytes([0x2F]) + bytes(7) + b"\x01\0"
LOG_SENSE_SPACE = bytes([0x4D, 0, 0x4C]) + bytes(4) + b"\x01\0\0"


async def settle():
    """Let all callbacks and sockets run."""
    for _ in range(50):
        await asyncio.sleep(0)


async def begin_write(peer, store, data):
    """Start a write that stalls in the disk, and return its task tag."""
    tag = await send_write(peer, data)
    await store.begun.get()
    return tag


async def send_write(peer, data, lba=0):
    tag, pdu = peer.scsi(write_16(lba, 1), data=data, immediate_bytes=BLOCK)
    await peer.send(pdu)
    return tag


async def use(peer, lun=WORKING):
    """Write to a disk and read it back."""
    await peer.ready(lun=lun)
    data = b"%03d" % len(peer.finished) * BLOCK
    write: dict[str, Any] = {"data": data[:BLOCK], "immediate_bytes": BLOCK, "lun": lun}
    assert (await peer.command(write_16(8, 1), **write)).status == 0
    done = await peer.command(read_16(8, 1), read_bytes=BLOCK, lun=lun)
    assert done.data == data[:BLOCK]


@pytest.mark.slow
async def test_each_step_of_linux_error_recovery_is_answered_immediately(tmp_path):
    """The steps are ABORT TASK, LUN reset, target reset and a new session."""
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold("hanging")
        tag = await begin_write(peer, store, b"o" * BLOCK)
        await use(peer)
        assert await peer.manage(TaskManagement.ABORT_TASK, tag=tag) == COMPLETE
        repeated = await send_write(peer, b"r" * BLOCK)
        await use(peer)
        for function in (TaskManagement.LOGICAL_UNIT_RESET, TaskManagement.TARGET_WARM_RESET):
            assert await peer.manage(function) == COMPLETE
            await peer.ready()  # Linux sends TEST UNIT READY after each
            await use(peer)
        peer.reset()
        new = await live.log_in()
        await use(new)
        last = await send_write(new, b"n" * BLOCK)
        await use(new)
        assert store.begun.empty(), "nothing else has reached the disk"
        assert not {tag, repeated} & set(peer.finished)
        store.gate.set()
        assert (await new.finish(last)).status == 0
        assert (await new.command(read_16(0, 1), read_bytes=BLOCK)).data == b"n" * BLOCK


async def lose(peer):
    peer.reset()


async def close(peer):
    peer.close()


async def stay(peer):
    """The login replaces the session."""


@pytest.mark.slow
@pytest.mark.parametrize("leave", [lose, close, stay, Peer.log_out])
@pytest.mark.parametrize("continues", [False, True], ids=["new session", "same session"])
async def test_new_login_waits_for_the_old_sessions_hung_write(tmp_path, leave, continues):
    if continues and leave is not stay:
        pytest.skip("only an open session can be continued")
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        old = await live.log_in()
        store = live.hold("hanging")
        await begin_write(old, store, b"o" * BLOCK)
        await leave(old)
        new = await (await live.connect()).log_in(tsih=old.tsih if continues else 0)
        await new.ready()
        await use(new)
        _, read = new.scsi(read_16(0, 1), read_bytes=BLOCK)
        await new.send(read)
        written = await send_write(new, b"n" * BLOCK)
        await settle()
        assert store.begun.empty()
        store.gate.set()
        assert (await new.finish(written)).status == 0
        assert (await new.command(read_16(0, 1), read_bytes=BLOCK)).data == b"n" * BLOCK


@pytest.mark.slow
async def test_others_wait_only_for_the_blocks_of_a_lost_session(tmp_path):
    """A multipath host retries on another path what did not complete on the lost one."""
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        old, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        store = live.hold("hanging")
        await begin_write(old, store, b"o" * BLOCK)
        old.reset()
        await live.until(lambda: bool(live.events("connection_lost")))
        repeated = await send_write(other, b"n" * BLOCK)
        elsewhere = await send_write(other, b"n" * BLOCK, lba=8)
        await store.begun.get()
        await settle()
        assert store.begun.empty()
        store.gate.set()
        assert [(await other.finish(tag)).status for tag in (repeated, elsewhere)] == [0, 0]
        assert (await other.command(read_16(0, 1), read_bytes=BLOCK)).data == b"n" * BLOCK


async def test_a_preempt_waits_for_the_writes_of_a_lost_session(tmp_path):
    """It responds only after the last write that it fences, which is the one that hangs."""
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        old, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        for key, peer in enumerate((old, other), 1):
            await reserve_out(peer, REGISTER, 0, key)
        await reserve_out(old, RESERVE, 1)
        await other.ready()
        store = live.hold("hanging")
        await begin_write(old, store, b"o" * BLOCK)
        old.reset()
        new = await live.log_in()
        waiting = await send_write(new, b"n" * BLOCK)
        preempted = asyncio.create_task(persistent_reserve_out(other, PREEMPT, 2, 1))
        await settle()
        assert not preempted.done()
        store.gate.set()
        assert (await preempted).status == 0
        assert (await new.finish(waiting)).status, "it had not begun"
        assert (await send_and_finish(new, b"n" * BLOCK)) == CONFLICT
        done = await other.command(read_16(0, 1), read_bytes=BLOCK)
        assert done.data == b"o" * BLOCK


async def send_and_finish(peer, data):
    await peer.ready()
    return (await peer.finish(await send_write(peer, data))).status


@pytest.mark.slow
@pytest.mark.parametrize("same_isid", [True, False])
async def test_reconnecting_host_does_not_accumulate_resources(tmp_path, same_isid):
    """Neither connections nor commands pile up, whatever it sends."""
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        store = live.hold("hanging")
        old = await live.log_in()
        await reserve_out(old, REGISTER, 0, 1)
        await begin_write(old, store, b"o" * BLOCK)
        for number in range(1, 151):
            isid = {} if same_isid else {"isid": number.to_bytes(6)}
            peer = await live.log_in(**isid)
            peer.send_now(
                *(
                    peer.scsi(cdb, **more)[1]
                    for cdb, more in (
                        (write_16(0, 128), {"data": bytes(65536), "immediate_bytes": 65536}),
                        (read_16(0, 128), {"read_bytes": 65536}),
                        (SYNCHRONIZE_CACHE, {}),
                        (VERIFY, {}),
                        (LOG_SENSE_SPACE, {"read_bytes": 256}),
                    )
                )
            )
            await use(peer)
            peer.reset()
        connections = live.app.connections
        assert len(connections.open) < 100
        assert len(live.app.running.units["hanging"].tasks.unfinished) < 200
        assert connections.memory.used_length < 32 * MIB
        store.gate.set()


# Operators


async def request(live, name, **arguments):
    return await asyncio.to_thread(ask, live.app.running.config.server.state_dir, name, **arguments)


@pytest.mark.slow
async def test_control_requests_time_out_on_a_hung_disk(tmp_path, monkeypatch):
    """Otherwise no disk could be changed. Hosts can still use the blocks that respond."""
    monkeypatch.setattr(task_set, "QUIESCE_TIMEOUT_S", 0.01)
    shorten_pauses(monkeypatch, 0.01)
    monkeypatch.setattr(pause, "QUIESCE_S", 0.01)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold("hanging")
        tag = await begin_write(peer, store, b"o" * BLOCK)
        for name, arguments in (
            ("resize", {"disk": "hanging", "size_bytes": 8 * MIB}),
            ("snapshot", {"disks": ["working", "hanging"], "snapshot": "one"}),
        ):
            with pytest.raises(ControlError, match=r"hanging.* still has I/O in progress"):
                await request(live, name, **arguments)
        elsewhere = await send_write(peer, b"e" * BLOCK, lba=8)
        await store.begun.get()
        store.gate.set()
        assert (await peer.finish(tag)).status == (await peer.finish(elsewhere)).status == 0
        monkeypatch.undo()
        assert (await request(live, "resize", disk="hanging", size_bytes=8 * MIB))["size_bytes"]


@pytest.mark.slow
async def test_snapshot_times_out_on_a_hung_flush(tmp_path, monkeypatch):
    """A sync that has started cannot be cancelled, so it keeps running."""
    syncing, released = threading.Event(), threading.Event()

    def sync(fd, *, whole=False):
        syncing.set()
        released.wait()

    monkeypatch.setattr(AioContext, "acquire", lambda: None)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        monkeypatch.setattr(blocking, "sync_file", sync)
        monkeypatch.setattr(pause, "_EARLY_FLUSH_FACTOR", 0.005)
        try:
            with pytest.raises(ControlError, match=r"hanging.* still has I/O in progress"):
                await request(live, "snapshot", disks=["hanging"], snapshot="one")
            await live.until(syncing.is_set)
            peer = await live.log_in()
            await live.record_writers()
            await use(peer, HANGING)
        finally:
            released.set()


# The server itself


async def test_hung_disk_is_logged_and_raises_an_alert(tmp_path, monkeypatch):
    """This works even while its file check hangs, and the other disks are still probed."""
    monkeypatch.setattr(disk_watch, "WATCH_INTERVAL_S", 0.001)
    monkeypatch.setattr(disk_watch, "ANSWERS_INTERVAL_S", 0.001)
    monkeypatch.setattr(disk_watch, "HANGS_S", 0.0)
    monkeypatch.setattr(disk_watch, "PROBE_HANGS_S", math.inf)  # only the write counts
    released, checked = threading.Event(), set()

    def check_file(disk):
        if disk.name == "hanging":
            released.wait()
        checked.add(disk.name)

    monkeypatch.setattr(ServedDisk, "check_file", check_file)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        try:
            peer = await live.log_in()
            store = live.hold("hanging")
            tag = await begin_write(peer, store, b"o" * BLOCK)
            await live.until(lambda: bool(live.events("disk_hangs")))
            assert [event["disk"] for event in live.events("disk_hangs")] == ["hanging"]
            alerts = ActiveAlerts(live.app.running, live.app._disks, live.app.faults).find()
            assert [(one.kind, one.disk) for one in alerts] == [("disk_hangs", "hanging")]
            await live.until(lambda: checked == {"working"})
            checked.clear()
            await live.until(lambda: checked == {"working"})
            store.gate.set()
            assert (await peer.finish(tag)).status == 0
            await live.until(lambda: bool(live.events("disk_answers")))
        finally:
            released.set()


@pytest.mark.slow
async def test_shutdown_logs_the_disk_that_it_waits_for(tmp_path, monkeypatch):
    """The other disk is flushed, closed and unlocked, so another server can open it."""
    monkeypatch.setattr(served_disks, "SLOW_END_S", 0.01)
    monkeypatch.setattr(served_disks, "REMINDER_S", 0.01)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        await use(peer)
        store = live.hold("hanging")
        await begin_write(peer, store, b"o" * BLOCK)
        peer.close()
        stopping = asyncio.create_task(live.drain())

        def named():
            return [event["disks"] for event in live.events("waiting_for_disks")]

        await live.until(lambda: named()[-1:] == ["hanging"])
        open_image(tmp_path / "working.img", read_only=False).close_blocking()
        with pytest.raises(StorageError, match="in use"):
            open_image(tmp_path / "hanging.img", read_only=False)
        assert not stopping.done()
        store.gate.set()
        await stopping
    assert (tmp_path / "hanging.img").read_bytes()[:BLOCK] == b"o" * BLOCK
