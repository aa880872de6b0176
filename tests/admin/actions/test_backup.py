"""A whole server is backed up while it runs, and goes on elsewhere."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from pyiscsi_target.admin.actions.backup import BackUp
from pyiscsi_target.admin.actions.backups import DeleteBackup, VerifyBackups
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.handlers import backup as handler
from pyiscsi_target.backup import writing
from pyiscsi_target.backup.destination import directories_in
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import StorageFault
from pyiscsi_target.storage.filters import ErrorStore, Operation
from tests.support.protocol.peer import PATIENCE_S
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.backups import Lab, run

DISKS: dict[str, dict[str, Any]] = {
    "raw": {"path": "raw.img", "size": 4 * MIB},
    "vhdx": {"path": "disks/vhdx.vhdx", "size": 4 * MIB, "block_size": 4096},
    "vhd": {"path": "vhd.vhd", "size": 4 * MIB},
    "ram": {"path": "ram:", "size": MIB},
}


def what_hosts_know(live, name):
    unit = live.app._units[name]
    settings = unit.settings.block_size, unit.settings.physical_block_size
    return unit.identity, unit.reservations.reservation, unit.store.size_bytes, settings


async def test_a_restored_server_goes_on(tmp_path):
    old, new, backups = tmp_path / "old", tmp_path / "new", tmp_path / "backups"
    old.mkdir()
    async with serving(config_of(old, disks=DISKS), old) as live:
        peer = await live.log_in()
        await reserve_out(peer, REGISTER, 0, 1)
        await reserve_out(peer, RESERVE, 1)
        for lun, disk in enumerate(DISKS.values()):
            await peer.ready(lun=lun)
            data = b"data" * (disk.get("block_size", 512) // 4)
            assert not (await peer.command(write_16(9, 1), data=data, lun=lun)).status
        assert "written" in await asyncio.to_thread(run, "backup", old / "config.toml", backups)
        known = {name: what_hosts_know(live, name) for name in DISKS}
    await asyncio.to_thread(run, "restore", backups, new, "--yes")
    async with serving(load_config(new / "config.toml"), new) as live:
        assert {name: what_hosts_know(live, name) for name in DISKS} == known
        peer = await live.log_in()
        for lun, (name, disk) in enumerate(DISKS.items()):
            await peer.ready(lun=lun)
            done = await peer.command(
                read_16(9, 1), read_bytes=disk.get("block_size", 512), lun=lun
            )
            assert done.data[:4] == (bytes(4) if name == "ram" else b"data")


async def alerts(live):
    status = await asyncio.to_thread(ask, live.app.service.config.server.state_dir, "status")
    return [one["text"] for one in status["problems"] if one["kind"] == "backup_failed"]


async def back_up(tmp_path, *options, status=0):
    arguments = "backup", tmp_path / "config.toml", tmp_path / "backups", *options
    return await asyncio.to_thread(run, *arguments, status=status)


def saved_disks(tmp_path):
    newest = directories_in(tmp_path / "backups")[0]
    return {path.stem for path in newest.glob("config.disks/*.img")}


async def test_what_is_served_is_backed_up_even_if_the_file_has_changed(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        config_of(tmp_path, disks={"raw": DISKS["raw"], "new": {"path": "new.img", "size": MIB}})
        await back_up(tmp_path)
    assert saved_disks(tmp_path) == {"raw", "vhd", "vhdx"}
    assert [*load_config(directories_in(tmp_path / "backups")[0] / "config.toml").disks] == [*DISKS]


@pytest.mark.slow
async def test_a_hung_disk_stalls_no_other_and_the_rest_is_saved(tmp_path, monkeypatch):
    monkeypatch.setattr(handler, "QUIESCE_S", 0.05)
    monkeypatch.setattr(handler, "SLOW_DISK_S", 0.5)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer, held, units = await live.log_in(), live.hold("raw"), live.app._units
        tag, pdu = peer.scsi(write_16(0, 1), data=b"o" * 512, immediate_bytes=512)
        await peer.send(pdu)
        await held.begun.get()
        try:
            backup = asyncio.create_task(back_up(tmp_path, status=1))
            await live.until(lambda: units["raw"].tasks.quiesces > units["vhd"].tasks.quiesces)
            assert 'disk "raw" is missing: its storage is not responding' in await backup
            assert saved_disks(tmp_path) == {"vhd", "vhdx"}
            assert '"raw" is missing' in (await alerts(live))[0]
        finally:
            held.gate.set()
        await peer.finish(tag)


async def test_an_unreadable_block_is_reported_and_the_rest_is_saved(tmp_path):
    def judge(operation, offset, length):
        return StorageFault.MEDIUM if operation is Operation.READ and offset == 0 else None

    (tmp_path / "raw.img").write_bytes(b"data" * MIB)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        unit = live.app._units["raw"]
        unit.store = ErrorStore(unit.store, judge)
        output = await back_up(tmp_path, status=1)
        assert 'disk "raw" is incomplete: 16 KiB at bytes 0-16383' in output
        assert saved_disks(tmp_path) == {"raw", "vhd", "vhdx"}
        assert await alerts(live)


@pytest.mark.slow
async def test_a_killed_backup_raises_an_alert_and_leaves_nothing(tmp_path):
    config, backups = tmp_path / "config.toml", tmp_path / "backups"
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        for lba in (0, 100_000):
            assert not (await peer.command(write_16(lba, 1), data=b"data" * 128)).status
        held = live.hold(held_from=MIB)
        command = [sys.executable, "-m", "pyiscsi_target", "backup", str(config), str(backups)]
        killed = await asyncio.create_subprocess_exec(*command)
        await held.begun.get()
        assert not await alerts(live)
        killed.kill()
        await killed.wait()
        await live.until(lambda: any(live.app._backups.problems("", 0)))
        assert "interrupted" in (await alerts(live))[0]
        assert not directories_in(backups)
        held.gate.set()
        await back_up(tmp_path)
        assert {*backups.iterdir()} == {*directories_in(backups), backups / ".lock"}
        assert not await alerts(live)


@pytest.mark.slow
def test_a_server_can_start_during_an_offline_backup(tmp_path, monkeypatch):
    lab = Lab(tmp_path)
    lab.disks["a"] = bytearray(b"data" * 4 * MIB)  # more than the socket holds
    (lab.directory / "a.img").write_bytes(lab.disks["a"])
    reading, serving_now = threading.Event(), threading.Event()

    def stalled(*arguments, write=writing.write_image):
        reading.set()
        serving_now.wait()  # even a command that is stuck does not keep the server out
        return write(*arguments)

    monkeypatch.setattr(writing, "write_image", stalled)
    action = BackUp(folder=str(lab.destination))
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(action.run, ActionContext(lab.config))
        try:
            assert reading.wait(PATIENCE_S)
            with lab.serving():
                serving_now.set()
                assert not backup.result().errors
                assert not lab.alerts()
        finally:
            serving_now.set()
    assert lab.restored() == lab.disks


async def test_the_web_ui_uses_only_known_destinations(tmp_path):
    backups = tmp_path / "backups"
    config = config_of(tmp_path, server={"backup_folder": str(backups)})
    async with serving(config, tmp_path):
        context = ActionContext(tmp_path / "config.toml", config.server.state_dir)
        for action in (BackUp, VerifyBackups, DeleteBackup):
            with pytest.raises(ControlError):
                action(folder=str(tmp_path / "other")).for_web_ui(context)
        for action in (BackUp, VerifyBackups):
            allowed = action(folder=str(backups)).for_web_ui(context)
            assert "Started" in (await asyncio.to_thread(allowed.run, context)).lines[0]
            for thread in threading.enumerate():
                if thread.name == "backup":
                    await asyncio.to_thread(thread.join)
        assert (directories_in(backups)[0] / "verified.json").exists()
