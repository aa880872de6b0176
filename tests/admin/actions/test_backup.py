"""A whole server is backed up while it runs, and goes on elsewhere."""

import asyncio
import sys
import threading
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.actions.backup import BackUp
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.backup.folder import backups_in
from pyiscsi_target.cli import main
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.load import load_config
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, config_of, serving

DISKS: dict[str, dict[str, Any]] = {
    "raw": {"path": "raw.img", "size": 4 * MIB},
    "vhdx": {"path": "disks/vhdx.vhdx", "size": 4 * MIB, "block_size": 4096},
    "vhd": {"path": "vhd.vhd", "size": 4 * MIB},
    "ram": {"path": "ram:", "size": MIB},
}


def run(*arguments, status=0):
    result = CliRunner().invoke(main, [*map(str, arguments)])
    assert result.exit_code == status, result.output
    return result.output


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
    run("restore", backups, new, "--yes")
    async with serving(load_config(new / "config.toml"), new) as live:
        assert {name: what_hosts_know(live, name) for name in DISKS} == known
        peer = await live.log_in()
        for lun, (name, disk) in enumerate(DISKS.items()):
            await peer.ready(lun=lun)
            done = await peer.command(
                read_16(9, 1), read_bytes=disk.get("block_size", 512), lun=lun
            )
            assert done.data[:4] == (bytes(4) if name == "ram" else b"data")


async def test_a_disk_that_is_missing(tmp_path):
    """The others are backed up all the same, and no older backup is removed."""
    config_of(tmp_path, disks=DISKS)
    config, backups = tmp_path / "config.toml", tmp_path / "backups"
    async with serving(load_config(config), tmp_path):
        pass
    run("backup", config, backups)
    (tmp_path / "raw.img").rename(tmp_path / "away.img")
    text = run("backup", config, backups, "--keep", 1, status=1)
    assert "disk raw is not in it: " in text
    assert len(backups_in(backups)) == 2
    assert {one.name for one in backups_in(backups)[0].glob("config.disks/*")} == {
        "vhd.img",
        "vhdx.img",
    }


async def test_a_command_that_is_killed(tmp_path):
    config, backups = tmp_path / "config.toml", tmp_path / "backups"
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        for lba in (0, 100_000):
            assert not (await peer.command(write_16(lba, 1), data=b"data" * 128)).status
        held = live.hold(held_from=MIB)
        command = [sys.executable, "-m", "pyiscsi_target", "backup", str(config), str(backups)]
        killed = await asyncio.create_subprocess_exec(*command)
        await held.begun.get()
        assert [*backups.iterdir()]
        killed.kill()
        await killed.wait()
        assert not backups_in(backups)
        held.gate.set()
        await asyncio.to_thread(run, "backup", config, backups)
        (backup,) = backups_in(backups)
        assert {*backups.iterdir()} == {backup, backups / ".lock"}


async def test_the_page_writes_only_where_the_config_says(tmp_path):
    backups = tmp_path / "backups"
    config = config_of(tmp_path, server={"backup_folder": str(backups)})
    async with serving(config, tmp_path):
        site = ActionContext(tmp_path / "config.toml", config.server.state_dir)
        with pytest.raises(ControlError, match="the page backs up only to the backup_folder"):
            BackUp(folder=str(tmp_path / "other")).from_page(site)
        backup = BackUp(folder=str(backups)).from_page(site)
        assert "is being written to" in (await asyncio.to_thread(backup.run, site)).lines[0]
        for thread in threading.enumerate():
            if thread.name == "backup":
                await asyncio.to_thread(thread.join)
        assert len(backups_in(backups)) == 1
