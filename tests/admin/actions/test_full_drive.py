"""The way out when the config shares a full file system with the disks."""

import asyncio
import shutil

import pytest

from pyiscsi_target.config.editing.edit import edit_config
from pyiscsi_target.storage import space
from pyiscsi_target.util.spare_space import SPARE_BYTES, keep_spare_space
from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import config_of
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import fill_up, small_file_system


@pytest.mark.slow
async def test_disks_can_be_removed_although_all_freed_space_is_taken_again(tmp_path):
    disks = {name: {"path": f"{name}.vhdx", "size": 8 * MIB} for name in ("data", "logs")}
    with small_file_system(tmp_path) as drive, serving(Setup(disks), drive):
        spare = drive / "state/spare-space"
        while not spare.exists() or spare.stat().st_size < SPARE_BYTES:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        commands = ("detach data", "detach logs", "delete-image data --confirm data")
        directories = [drive / str(number) for number in range(len(commands))]
        for directory in directories:
            directory.mkdir()
        for directory, command in zip(directories, commands, strict=True):
            fill_up(directory)
            await succeeds("disk", *command.split(), "--config", drive / "config.toml")
        assert not (drive / "data.vhdx").exists()


@pytest.mark.slow
async def test_the_config_can_be_edited_after_hosts_took_the_space_of_an_edit(tmp_path):
    with small_file_system(tmp_path) as drive:
        config_of(drive, disks={"data": {"path": "data.img", "size": MIB}})
        for name in ("state", "other", "hosts"):
            (drive / name).mkdir(exist_ok=True)
        keep_spare_space(drive / "state")
        fill_up(drive / "other")
        with edit_config(drive / "config.toml"):
            fill_up(drive / "hosts")
        await succeeds("disk", "describe", drive / "config.toml", "data", "while full")
        shutil.rmtree(drive / "other")
        await succeeds("disk", "describe", drive / "config.toml", "data", "with room")
        assert (drive / "state/spare-space").stat().st_size >= SPARE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("name", ["data.vhdx", "data.img"])
async def test_restore_and_clone_report_a_lack_of_space_in_their_dry_runs(tmp_path, name):
    (tmp_path / "source.img").write_bytes(b"data" * (2 * MIB))
    with small_file_system(tmp_path) as drive:
        await succeeds("disk", "convert", tmp_path / "source.img", drive / name)
        config_of(tmp_path, disks={"data": {"path": str(drive / name)}})
        config = "--config", tmp_path / "config.toml"
        await succeeds("disk", "snapshot", "monday", "data", *config)
        (drive / "filler").write_bytes(bytes(shutil.disk_usage(drive).free - 10 * MIB))
        for options in (["--dry-run"], []):
            error = await fails("disk", "restore", "monday", "data", *config, *options, status=1)
            assert "not enough space for the restore" in error
        preview = await succeeds("disk", "clone", "data", "copy", *config, "--dry-run")
        assert "the clone may need up to" in preview.output
        assert "not enough space" in await fails("disk", "clone", "data", "copy", *config, status=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["exfat", "ext4"])
async def test_copies_of_a_raw_file_are_rejected_in_advance_even_where_data_may_be_compressed(
    tmp_path, monkeypatch, kind
):
    if kind == "ext4":
        monkeypatch.setattr(space, "may_compress", lambda _: True)  # as on NFS, SMB and ZFS
    with small_file_system(tmp_path, kind) as drive:
        image = drive / "data.img"
        image.write_bytes(b"old!" * MIB)
        config_of(tmp_path, disks={"data": {"path": str(image)}})
        disk = "data", "--config", tmp_path / "config.toml"
        await succeeds("disk", "snapshot", "monday", *disk)
        image.write_bytes(b"new!" * MIB)
        (drive / "filler").write_bytes(bytes(shutil.disk_usage(drive).free - 2 * MIB))
        for command in (["restore", "monday"], ["snapshot", "tuesday"]):
            for options in ([], ["--dry-run"]):
                error = await fails("disk", *command, *disk, *options, status=1)
                assert image.read_bytes() == b"new!" * MIB
                assert (drive / "data@monday.img").read_bytes() == b"old!" * MIB
                assert not [*drive.glob(".*tmp*")]
                assert f"not enough space for the {command[0]}: it needs 4" in error


@pytest.mark.slow
async def test_expanding_a_fixed_vhdx_reports_a_lack_of_space_in_its_dry_run(tmp_path):
    with small_file_system(tmp_path) as drive:
        image = drive / "data.vhdx"
        await succeeds("disk", "create", image, "--size", "4MiB", "--kind", "fixed")
        config_of(tmp_path, disks={"data": {"path": str(image)}})
        resize = "disk", "resize", "--config", tmp_path / "config.toml", "data"
        for options in ([], ["--dry-run"]):
            error = await fails(*resize, "1GiB", *options, status=1)
            assert "not enough space for a fixed image" in error
        await succeeds(*resize, "32MiB")  # its last block has room for that
