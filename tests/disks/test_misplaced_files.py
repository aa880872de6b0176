"""Commands lose no data after the files of a disk were moved, linked or overwritten by hand."""

import os
import shutil
import sys

import pytest

from tests.disks.served_chain import (
    DATA,
    Chain,
    filled,
    other_image,
)
from tests.support.frontends.commands import fails, result_of, succeeds
from tests.support.frontends.disk_commands import done
from tests.support.servers.live import MIB, config_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reveals a moved file")

LATER = b"l" * len(DATA)


def move_to_another_drive(file, target):
    os.utime(file, (1e9, 1e9))
    shutil.copy2(file, target)
    file.unlink()


@pytest.mark.parametrize("leaves_link", [False, True])
async def test_older_copy_of_a_deleted_image_needs_force(tmp_path, leaves_link):
    chain, moved = Chain(tmp_path, "img"), tmp_path / "moved.img"
    async with chain.served():
        await chain.write(0, DATA)
        move_to_another_drive(chain.image, moved)
        await chain.write(0, LATER)
        if leaves_link:
            chain.image.symlink_to(moved)
        else:
            chain.edit(path=moved.name)
            await chain.fails("disk change data --set max_iops=1000 --force")
        assert "disk rescue data" in await chain.fails("reload")
        assert await chain.read() == LATER
        await chain.succeeds("reload --force")
        assert await chain.read() == DATA


async def test_current_copy_and_replacement_at_the_same_path_need_no_force(tmp_path):
    chain, moved = Chain(tmp_path, "img"), tmp_path / "moved.img"
    async with chain.served():
        await chain.write(0, DATA)
        move_to_another_drive(chain.image, moved)
        chain.edit(path=moved.name)
        await chain.succeeds("reload")
        shutil.copy2(moved, chain.image)
        await chain.write(0, LATER)
        chain.image.replace(moved)
        await chain.succeeds("reload")
        assert await chain.read() == DATA


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "words",
    [
        "snapshot new",
        "delete-snapshot two",
        "restore two",
        "restore one",
        "change --set read_only=true",
    ],
)
async def test_disk_stays_online_if_a_parent_is_linked_to_another_directory(tmp_path, words):
    async with filled(tmp_path) as chain:
        chain.one.symlink_to(chain.one.rename(tmp_path / chain.one.name))
        assert "parent_folders" in await chain.fails(f"disk {words} data")
        assert await chain.alerts() == []
        assert await chain.read() == DATA


async def test_backup_of_a_disk_with_an_overwritten_parent_fails_and_keeps_its_copy(tmp_path):
    lab, golden = Chain(tmp_path), tmp_path / "golden.vhdx"
    done("create", golden, "--size", "4MiB")
    disks = {
        "a": {"path": "a.vhdx", "differencing_of": golden.name},
        "b": {"path": "b.img", "size": MIB},
    }
    config_of(tmp_path, disks=disks)
    async with lab.served():
        await lab.succeeds(f"backup {tmp_path}/backups --keep 1")
        (good,) = tmp_path.glob("backups/2*/**/a.img")
        golden.write_bytes(other_image(golden).read_bytes())
        result = await result_of(lab.config, "backup", tmp_path / "backups", "--keep", "1")
        assert "overwritten" in str(result["errors"])
        assert [*tmp_path.glob("backups/2*/**/a.img")] == [good]
        assert "overwritten" in await lab.fails("disk rescue a")


@pytest.mark.parametrize(
    "words",
    [
        "merge data.vhdx",
        "resize data@one.vhdx 8MiB",
        "create data@one.vhdx --size 1MiB --force",
        "convert data.vhdx data@one.vhdx --force",
    ],
)
async def test_commands_for_image_files_do_not_change_a_snapshot(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    await succeeds("disk", "create", "data.vhdx", "--size", "4MiB")
    await succeeds("disk", "snapshot", "one", "data.vhdx")
    message = await fails("disk", *words.split(), status=1)
    await Chain(tmp_path).paste(message.partition("run: ")[2])
    assert [path.name for path in tmp_path.glob("*.vhdx")] == ["data.vhdx"]


async def test_list_names_the_snapshots_that_a_renamed_image_needs(tmp_path):
    image = tmp_path / "data.vhdx"
    await succeeds("disk", "create", image, "--size", "4MiB")
    await succeeds("disk", "snapshot", "one", image)
    assert not (await succeeds("disk", "snapshots", image)).stderr
    renamed = image.rename(tmp_path / "new.vhdx")
    assert "data@one.vhdx" in (await succeeds("disk", "snapshots", renamed)).stderr
