"""`disk clone` and `disk add`."""

import json
import tomllib

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.model import DiskConfig
from tests.support.frontends.commands import fails, listed, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.small_file_system import small_file_system

OLD, NEW = b"o" * 8192, b"n" * 8192


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "disk",
    [
        {"path": "data.vhdx", "block_size": 4096},
        {"path": "data.img"},
        {"path": "data.vhd", "kind": "fixed"},
    ],
    ids=lambda disk: disk["path"],
)
async def test_clone_has_the_data_but_a_new_identity(tmp_path, disk):
    config = config_of(tmp_path, disks={"data": {**disk, "size": 8 * MIB, "serial": "ORIGINAL"}})
    file, block_size = tmp_path / "config.toml", disk.get("block_size", 512)
    last = (8 * MIB - len(OLD)) // block_size

    async def read_all(live):
        async with Session.connect(Portal(*live.address()), TARGET, Initiator()) as session:
            luns = await session.report_luns()
            for lun in luns:
                await session.ready(lun)
            return [await session.read(lun, last, len(OLD) // block_size) for lun in luns]

    async with serving(config, tmp_path) as live:
        async with Session.connect(Portal(*live.address()), TARGET, Initiator()) as session:
            await session.ready(0)
            await session.write(0, last, OLD)
            await succeeds("disk", "snapshot", "monday", "data", "--config", file)
            await session.write(0, last, NEW)  # not flushed
            await succeeds("disk", "clone", "data", "now", "--lun", 1, "--config", file)
            await succeeds(
                "disk",
                "clone",
                "data",
                "then",
                "--snapshot",
                "monday",
                "--lun",
                2,
                "--config",
                file,
            )
        assert await read_all(live) == [NEW, NEW, OLD]
    await succeeds("disk", "delete-snapshot", "monday", "data", "--config", file)
    await succeeds("disk", "clone", "then", "offline", "--target", TARGET, "--config", file)
    async with serving(load_config(file), tmp_path) as live:
        assert await read_all(live) == [NEW, NEW, OLD, OLD]
    disks = (await listed("disk", file)).values()
    assert len({one["serial"] for one in disks}) == len({one["wwn"] for one in disks}) == 4
    assert {(one["size_bytes"], one["block_size"]) for one in disks} == {(8 * MIB, block_size)}


@pytest.mark.slow
async def test_a_clone_inherits_the_tuning_settings_only(tmp_path):
    inherited = {
        "block_size": 4096,
        "physical_block_size": 8192,
        "write_cache": False,
        "thin": False,
        "removable": True,
        "multi_writer": True,
        "copy_offload": True,
        "odx": True,
        "io_route": "threads",
        "max_iops": 500,
        "max_throughput": "50 MiB/s",
        "space_warning": "2 GiB",
        "vendor": "LAB",
        "product": "Disk",
        "revision": "2",
    }
    own = {
        "path": "data.vhdx",
        "format": "vhdx",
        "size": 8 * MIB,
        "kind": "dynamic",
        "space_limit": "1 GiB",
        "description": "the original",
        "serial": "ORIGINAL",
        "t10_id": "FREEBSD MYDEVID",
        "naa": "naa.6001405f2a3b4c5d6e7f8091a2b3c4d5",
        "eui64": "eui.3766663562363837",
        "read_only": False,
        "discard_on_exit": False,
        "ignore_children": True,
        "close_when_unmapped": True,
    }
    keys = {field.alias or name for name, field in DiskConfig.model_fields.items()}
    other_kinds = {"data_pool", "differencing_of", "cdrom"}
    assert keys == {*inherited, *own, *other_kinds}, "is the new key inherited?"
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, disks={"data": inherited | own}), tmp_path):
        result = await succeeds("disk", "clone", "data", "copy", "--config", file, "--json")
    facts = {"disk": "copy", "source": "data", "target": None, "lun": None}
    assert facts.items() <= json.loads(result.stdout).items()
    assert tomllib.loads(file.read_text())["disks"]["copy"] == {"path": "copy.vhdx", **inherited}


@pytest.mark.slow
async def test_a_clone_leaves_space_for_the_other_disks(tmp_path):
    with small_file_system(tmp_path) as mounted:
        file = mounted / "config.toml"
        (mounted / "disk.img").write_bytes(b"x" * 24 * MIB)
        config_of(mounted, disks={"disk": {"path": "disk.img"}})
        before = file.read_text(), sorted(mounted.iterdir())
        error = await fails("disk", "clone", "disk", "copy", "--config", file, status=1)
        assert "must stay free" in error
        assert (file.read_text(), sorted(mounted.iterdir())) == before


@pytest.mark.slow
async def test_a_clone_can_stay_without_a_target(tmp_path):
    file = tmp_path / "config.toml"
    clone = ("disk", "clone", "disk", "copy", "--no-target", "--config", file)
    async with serving(config_of(tmp_path), tmp_path):
        assert "cannot be combined" in await fails(*clone, "--lun", "3", status=2)
        result = json.loads((await succeeds(*clone, "--json")).stdout)
    assert (result["target"], result["lun"]) == (None, None)
    config = load_config(file)
    assert "copy" in config.disks
    assert "copy" not in config.targets[TARGET].disks


@pytest.mark.slow
async def test_sizes_are_written_as_typed(tmp_path):
    file = tmp_path / "config.toml"
    created = await succeeds("init", file, "--disk", f"{tmp_path}/a.vhdx=50GB")
    assert "46.6 GiB" in created.stderr
    added = await succeeds("disk", "add", "b", "500 MB", "--config", file)
    assert "500MiB" in added.stderr
    assert 'size = "50GB"' in file.read_text()
    assert 'size = "500 MB"' in file.read_text()
    async with serving(config_of(tmp_path), tmp_path) as live:
        await succeeds("disk", "resize", "disk", "0.1GB", "--config", file)
        assert 'size = "0.1GB"' in file.read_text()
        assert (
            live.app._units["disk"].store.size_bytes == load_config(file).disks["disk"].size_bytes
        )


async def test_a_read_error_leaves_no_incomplete_clone(tmp_path):
    file = tmp_path / "config.toml"
    (tmp_path / "bad.img").write_bytes(b"x" * MIB)
    config_of(tmp_path, disks={"bad": {"path": "error:1/1:bad.img"}})
    await fails("disk", "clone", "bad", "copy", "--config", file, status=1)
    assert list(load_config(file).disks) == ["bad"]
    assert not list(tmp_path.glob("*copy*"))
