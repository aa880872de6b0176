"""Reading a backup's point-in-time copy, with and without a running server."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.jobs.backup_client import point_in_time_of
from pyiscsi_target.backup.point_in_time import PointInTimeLost
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.state.store import StateReader
from tests.support.protocol.reserving import (
    PREEMPT,
    REGISTER,
    RESERVE,
    persistent_reserve_out,
    reserve_out,
)
from tests.support.servers.live import MIB, Live, config_of, serving

DISKS: dict[str, dict[str, Any]] = {
    "raw": {"path": "raw.img", "size": 4 * MIB},
    "vhd": {"path": "vhd.vhd", "size": 4 * MIB},
    "vhdx": {"path": "vhdx.vhdx", "size": 4 * MIB},
    "ram": {"path": "ram:", "size": 4 * MIB},
}
ONE = {"disk": {"path": "disk.img"}}
DATA = b"data" * MIB
OTHER_ISID = bytes.fromhex("800000000002")
COUNTERS = (0, 9, 8191)  # blocks at the start, and at the end, which is read last


def contents(copy):
    found = {}
    for disk, pieces in copy.read():
        content = bytearray()
        for piece in pieces:
            assert piece.offset_bytes == len(content)
            content += bytes(piece.length_bytes) if piece.data is None else piece.data
        assert len(content) == disk.size_bytes
        found[disk.name] = bytes(content)
    return found


class PausedBackup:
    """A backup client that takes a point-in-time copy and waits before it reads or disconnects."""

    def __init__(self, live, disks, *, reads=True):
        self.live = live
        self.disks = [*disks]
        self.taken = asyncio.Event()
        self._resumed = threading.Event()
        self._reads = reads

    async def __aenter__(self):
        self._loop = asyncio.get_running_loop()
        self._command = asyncio.create_task(asyncio.to_thread(self._run))
        waits = asyncio.create_task(self.taken.wait())
        await asyncio.wait([waits, self._command], return_when=asyncio.FIRST_COMPLETED)
        if not self.taken.is_set():
            waits.cancel()
            await self._command
        return self

    async def __aexit__(self, *exception):
        self._resumed.set()
        await asyncio.wait([self._command])

    def _run(self):
        config = self.live.app.running.config
        with point_in_time_of(config, Path("config.toml"), self.disks) as copy:
            self._loop.call_soon_threadsafe(self.taken.set)
            self._resumed.wait()
            return contents(copy) if self._reads else {}

    async def read(self):
        self._resumed.set()
        return await self._command


def is_copied(live, disk):
    return live.app._disks.by_name[disk].tracker.is_being_copied


async def write(peer, lun, lba, number):
    assert not (await peer.command(write_16(lba, 1), data=number.to_bytes(512), lun=lun)).status


async def ready(peer, count):
    for lun in range(count):
        while (await peer.command(bytes(6), lun=lun)).status:
            pass


@pytest.mark.slow
async def test_all_disks_are_copied_at_the_same_point_in_time(tmp_path):
    """Meanwhile a host keeps writing a counter to each disk in turn."""
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        await ready(peer, len(DISKS))
        number, stopped = 0, False

        async def node():
            nonlocal number
            while not stopped:
                number += 1
                for lun in range(len(DISKS)):
                    for lba in COUNTERS:
                        await write(peer, lun, lba, number)

        writing = asyncio.create_task(node())
        for _ in range(2):
            await live.until(lambda begun=number: number > begun + 2)
            async with PausedBackup(live, DISKS) as gate:
                await live.until(lambda begun=number: number > begun + 2)
                found = await gate.read()
            numbers = [
                int.from_bytes(found[disk][lba * 512 :][:512]) for disk in DISKS for lba in COUNTERS
            ]
            assert numbers == sorted(numbers, reverse=True)
            assert numbers[0] - numbers[-1] in (0, 1)
            await live.until(lambda: not any(is_copied(live, disk) for disk in DISKS))
        stopped = True
        await writing


@pytest.mark.slow
async def test_point_in_time_includes_the_state_and_reports_missing_disks(tmp_path):
    disks = {
        "small": {"path": "small.img", "size": MIB, "block_size": 4096},
        "gone": {"path": "gone.img"},
    }
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        live.allowed_error = "disk_not_ready"
        peer = await live.log_in()
        await reserve_out(peer, REGISTER, action_key=7)
        config = live.app.running.config

        def read():
            with point_in_time_of(config, tmp_path / "config.toml", ["small", "gone"]) as copy:
                assert contents(copy) == {"small": bytes(MIB)}
                return copy

        found = await asyncio.to_thread(read)
        assert [(disk.name, disk.block_size) for disk in found.disks] == [("small", 4096)]
        assert "no such file" in found.not_ready["gone"]
        state = StateReader(config.server.state_dir)
        assert all(state.load(name) == document for name, document in found.state.items())
        assert "identities" in found.state
        assert any("registrations" in one and one["registrations"] for one in found.state.values())


def test_disks_are_read_directly_without_a_server(tmp_path):
    config = config_of(tmp_path, disks={"disk": {"path": "disk.img", "size": MIB}})
    (tmp_path / "disk.img").write_bytes(b"data" * (MIB // 4))
    with point_in_time_of(config, tmp_path / "config.toml", ["disk"]) as copy:
        assert contents(copy) == {"disk": b"data" * (MIB // 4)}
    with point_in_time_of(config, tmp_path / "config.toml", ["disk"]):
        pass  # abandoned without reading
    with (
        pytest.raises(ControlError, match="no server is running"),
        point_in_time_of(config, tmp_path / "config.toml", ["disk"], needs_server=True),
    ):
        pass


@pytest.mark.slow
async def test_changes_of_a_disk_that_discards_them_are_not_copied(tmp_path):
    disks = {"disk": {"path": "disk.img", "discard_on_exit": True}}
    (tmp_path / "disk.img").write_bytes(b"data" * (MIB // 4))
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await write(await live.log_in(), 0, 0, 1)
        async with PausedBackup(live, disks) as gate:
            assert await gate.read() == {"disk": b"data" * (MIB // 4)}


Ends = Callable[[Live], Awaitable[None]]


async def snapshot(live):
    state_dir = live.app.running.config.server.state_dir
    await asyncio.to_thread(ask, state_dir, "snapshot", disks=["raw"], snapshot="one")


async def restore_snapshot(live):
    await snapshot(live)
    state_dir = live.app.running.config.server.state_dir
    request = partial(ask, state_dir, "restore", disks=["raw"], snapshot="one")
    with pytest.raises(ControlError, match="is being backed up"):
        await asyncio.to_thread(request)
    await asyncio.to_thread(request, force=True)


async def stop(live):
    await live.drain()


async def lose_disk(live):
    live.allowed_error = "disk_not_ready"
    live.app._disks.by_name["raw"].mark_not_ready(OSError("unplugged"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("end", "reason"),
    [(restore_snapshot, "was replaced"), (stop, "server"), (lose_disk, "unplugged")],
)
async def test_backup_fails_if_its_point_in_time_is_lost(tmp_path, end, reason):
    (tmp_path / "raw.img").write_bytes(DATA)  # more than fits into the socket
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        async with PausedBackup(live, DISKS) as gate:
            ended = asyncio.create_task(end(live))
            await live.until(lambda: not is_copied(live, "raw"))
            with pytest.raises(PointInTimeLost, match=reason):
                await gate.read()
        await ended


async def test_a_backup_survives_a_snapshot(tmp_path):
    (tmp_path / "raw.img").write_bytes(DATA)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer = await live.log_in()
        async with PausedBackup(live, ["raw"]) as gate:
            await write(peer, 0, 8190, 1)
            await snapshot(live)
            await write(peer, 0, 7000, 2)
            assert await gate.read() == {"raw": DATA}


@pytest.mark.slow
async def test_disconnecting_ends_the_backup_immediately(tmp_path):
    """This holds even while the server waits for the disk. Until then, no other backup starts."""
    (tmp_path / "disk.img").write_bytes(DATA)
    async with serving(config_of(tmp_path, disks=ONE), tmp_path) as live:
        store = live.hold()
        async with PausedBackup(live, ONE, reads=False):
            assert await store.begun.get() == ("read", 0)
            with pytest.raises(ControlError, match="another backup"):
                async with PausedBackup(live, ONE):
                    pass
            assert is_copied(live, "disk")
        await live.until(lambda: not is_copied(live, "disk"))
        store.gate.set()


async def test_preempt_waits_for_a_write_that_is_delayed_by_copy_before_write(tmp_path):
    """Otherwise the old owner would write after the new one."""
    (tmp_path / "disk.img").write_bytes(DATA)
    lba = 2 * MIB // 512
    async with serving(config_of(tmp_path, disks=ONE), tmp_path) as live:
        old, new = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        for key, peer in enumerate((old, new), start=1):
            await reserve_out(peer, REGISTER, action_key=key)
        await reserve_out(old, RESERVE, key=1)
        store = live.hold()
        async with PausedBackup(live, ONE) as gate:
            assert await store.begun.get() == ("read", 0)  # for the copy
            tag, pdu = old.scsi(write_16(lba, 1), data=b"o" * 512, immediate_bytes=512)
            await old.send(pdu)
            assert await store.begun.get() == ("read", lba * 512)
            preempted = asyncio.create_task(persistent_reserve_out(new, PREEMPT, 2, 1))
            unit = live.app._units["disk"]
            await live.until(lambda: 1 not in unit.reservations.registrations.values())
            assert not preempted.done()
            store.gate.set()
            assert (await preempted).status == 0
            await new.ready()
            assert (await new.command(read_16(lba, 1), read_bytes=512)).data == b"o" * 512
            await old.finish(tag)
            assert await gate.read() == {"disk": DATA}
