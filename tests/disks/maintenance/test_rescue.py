"""`disk rescue` puts lost files back, and loses nothing if it fails or is repeated."""

import asyncio
import errno
import os
import shutil
import sys
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

from pyiscsi_target.admin.control.streams import Client
from pyiscsi_target.admin.handlers import rescue as rescue_handler
from pyiscsi_target.client.cdbs import read_16
from pyiscsi_target.disks.backends import lost_files
from pyiscsi_target.disks.backends.file import File
from pyiscsi_target.disks.maintenance import rescue
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.allocation import allocate_mode
from pyiscsi_target.storage.file.locks import require_unused
from pyiscsi_target.storage.file.new_file import data_bytes
from pyiscsi_target.storage.images import open_copy
from tests.disks.served_chain import (
    DATA,
    Chain,
    data_in,
    filled,
    replace,
    sync,
    trash,
)
from tests.support.frontends.commands import change, fails
from tests.support.frontends.disk_commands import done
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of
from tests.support.storage.backups import read_image

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reveals a moved file")

LATER = b"l" * len(DATA)


def files_of(chain):
    return {
        path.name: path.stat().st_ino
        for path in chain.image.parent.iterdir()
        if path.suffix != ".journal"
    }


def fail(*arguments, **options):
    raise StorageError(StorageFault.MEDIUM, "injected error")


def after_copy(monkeypatch, work):
    """Await `work` when a copy is complete but has no name yet, and then report the progress."""
    copy, loop = rescue.copy_open_file, asyncio.get_running_loop()

    def copy_and_work(source, target, space, progress, later_bytes):
        has_fitted = copy(source, target, space, progress, later_bytes)
        asyncio.run_coroutine_threadsafe(work(), loop).result()
        progress(1, 1)
        return has_fitted

    monkeypatch.setattr(rescue, "copy_open_file", copy_and_work)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dynamic", "fixed"])
async def test_copy_keeps_the_allocation_and_the_mode(tmp_path, kind):
    chain = Chain(tmp_path, "img")
    chain.edit(kind=kind)
    async with chain.served():
        await chain.write(0, DATA)
        chain.image.chmod(0o640)
        before = chain.image.stat()
        chain.image.unlink()
        preview = await change(chain.config, "disk", "rescue", "--dry-run")
        assert not chain.image.exists()
        assert (await change(chain.config, "disk", "rescue"))["files"] == preview["files"]
        after = chain.image.stat()
        assert after.st_mode == before.st_mode
        assert 512 * abs(after.st_blocks - before.st_blocks) <= MIB
        assert await chain.read() == DATA
        await chain.write(0, LATER)
    assert await chain.stored() == LATER


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["vhdx", "vhd"])
async def test_unflushed_writes_are_rescued_with_a_deleted_directory(tmp_path, suffix):
    async with filled(tmp_path, suffix) as chain:
        await chain.write(64, 8 * LATER)
        shutil.rmtree(chain.image.parent)
        await chain.rescue()
    assert (await asyncio.to_thread(read_image, chain.image))[64 * 512 :].startswith(8 * LATER)


@pytest.mark.slow
async def test_journal_that_was_moved_with_its_image_is_not_used_afterwards(tmp_path):
    async with filled(tmp_path) as chain:
        journal = chain.image.with_suffix(".vhdx.journal")
        await chain.write(64, 8 * LATER)
        with suppress(FileNotFoundError):  # on a busy machine, it may have been closed already
            trash(journal)
        trash(chain.image)
        await chain.rescue()
        await chain.write(128, 8 * LATER)
        assert not any(path.stat().st_size for path in tmp_path.glob("*.journal (deleted)"))


@pytest.mark.slow
async def test_image_in_use_is_renamed_back_but_not_copied(tmp_path, monkeypatch):
    chain = Chain(tmp_path, "img")
    async with chain.served() as live:
        peer, before = await live.log_in(), files_of(chain)
        trash(chain.image)
        await chain.rescue()
        assert files_of(chain) == before
        trash(chain.image)
        monkeypatch.setattr(lost_files, "renames_open_files", lambda fd: False)
        (alert,) = await chain.alerts()
        assert "Shut down the initiators" in alert["remedy"]
        for options in ("--dry-run", ""):
            assert INITIATOR in await chain.fails(f"disk rescue {options}")
        await peer.log_out()
        await chain.rescue()
        assert files_of(chain) != before


async def test_failed_rename_falls_back_to_a_copy_unless_a_host_is_connected(tmp_path, monkeypatch):
    def rename(source, target):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    monkeypatch.setattr(rescue, "_rename", rename)
    chain = Chain(tmp_path, "img")
    async with chain.served() as live:
        await chain.write(0, DATA)
        peer = await live.log_in()
        trash(chain.image)
        assert INITIATOR in await chain.fails("disk rescue")
        await peer.log_out()
        await chain.rescue()
    assert await chain.stored() == DATA


@pytest.mark.slow
async def test_write_of_a_host_that_logs_in_meanwhile_waits_and_reaches_the_copy(
    tmp_path, monkeypatch
):
    chain, writes = Chain(tmp_path, "img"), []

    async def start_writing():
        writes.append(asyncio.create_task(chain.write(0, LATER)))
        await live.until(lambda: writes[0].done() or bool(live.app._units["data"].tasks.unfinished))
        await chain.alerts()
        assert not writes[0].done()

    after_copy(monkeypatch, start_writing)
    async with chain.served() as live:
        chain.image.unlink()
        await chain.rescue()
        await writes[0]
    assert await chain.stored() == LATER


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("failure", ["switch", "sync", "cancel", "flush"])
@pytest.mark.parametrize("suffix", ["img", "vhdx", "vhd"])
async def test_failed_rescue_changes_no_file_and_a_second_one_has_later_writes(
    tmp_path, monkeypatch, suffix, failure
):
    async def cancel():
        patch.setattr(Client, "has_cancelled", lambda client: True)

    async with filled(tmp_path, suffix) as chain:
        sync(chain.image)
        before, synced = files_of(chain), []
        with monkeypatch.context() as patch:
            if failure == "switch":
                patch.setattr(File, "_open_known", fail)
                patch.setattr(rescue, "sync_directory", lambda _: synced.append(files_of(chain)))
            elif failure == "sync":
                patch.setattr(rescue, "sync_directory", fail)
            elif failure == "cancel":
                after_copy(patch, cancel)
            else:
                chain.live.allowed_error += ("disk_error",)
                patch.setattr(type(chain.live.app._units["data"].store), "flush", fail)
            await chain.fails("disk rescue data")
        assert files_of(chain) == before
        assert failure != "switch" or synced[-1] == before
        await chain.write(0, LATER)
        await chain.rescue()
    assert await chain.stored() == LATER


async def test_file_that_appears_during_the_copy_is_not_overwritten(tmp_path, monkeypatch):
    chain = Chain(tmp_path, "img")
    after_copy(monkeypatch, lambda: asyncio.to_thread(chain.image.write_text, "new"))
    async with chain.served():
        chain.image.unlink()
        await chain.fails("disk rescue data")
    assert [path.read_text() for path in chain.image.parent.iterdir()] == ["new"]


@pytest.mark.slow
async def test_replacement_and_its_journal_are_renamed_only_if_the_disk_is_named(tmp_path):
    chain = Chain(tmp_path)
    async with chain.served():
        replace(chain.image)
        chain.image.with_suffix(".vhdx.journal").write_text("journal")
        inode = chain.image.stat().st_ino
        assert "disk rescue data" in await chain.fails("disk rescue")
        await chain.rescue()
    assert chain.image.with_suffix(".vhdx.replacement1").stat().st_ino == inode
    assert chain.image.with_suffix(".vhdx.replacement1.journal").read_text() == "journal"


async def test_image_that_was_moved_over_another_is_returned_first(tmp_path):
    lab = Chain(tmp_path)
    config_of(tmp_path, disks={name: {"path": f"{name}.img", "size": MIB} for name in "ab"})
    async with lab.served():
        await lab.write(0, DATA)
        (tmp_path / "b.img").replace(tmp_path / "a.img")
        assert "in use" in await lab.fails("disk rescue a")
        await lab.succeeds("disk rescue")
        assert await lab.alerts() == []
    assert await data_in(tmp_path / "a.img") == DATA


@pytest.mark.slow
async def test_shared_image_is_copied_once_stays_locked_and_keeps_its_overlay(tmp_path):
    lab, golden = Chain(tmp_path), tmp_path / "golden.vhdx"
    done("create", golden, "--size", "4MiB")
    os.utime(golden, (1e9, 1e9))
    disks = {
        "a": {"path": golden.name, "discard_on_exit": True},
        "b": {"path": "b.vhdx", "differencing_of": golden.name},
    }
    config_of(tmp_path, disks=disks)
    async with lab.served() as live:
        await lab.write(0, DATA)
        peer = await live.log_in()
        for names in ([], ["b"]):
            golden.unlink()
            (file,) = (await change(lab.config, "disk", "rescue", *names))["files"]
            assert file["still_open"]
            assert golden.stat().st_mtime == 1e9
            assert await lab.alerts() == []
            with pytest.raises(StorageError):
                require_unused(golden)
        await lab.succeeds("reload --force")
        assert (await peer.command(read_16(0, 3), read_bytes=len(DATA))).data == DATA
    require_unused(golden)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["vhdx", "vhd"])
async def test_rescued_snapshot_can_be_deleted_and_backups_continue(tmp_path, suffix):
    async with filled(tmp_path, suffix) as chain:
        await chain.succeeds(f"backup {tmp_path}/backups --format vhdx")
        chain.one.unlink()
        await chain.rescue()
        await chain.succeeds("disk delete-snapshot one data")
        await chain.write(0, LATER)
        chain.image.unlink()
        await chain.rescue()
        await chain.succeeds(f"backup {tmp_path}/backups --format vhdx")
        await chain.write(0, DATA)
        await chain.succeeds(f"backups restore {tmp_path}/backups data")
    assert await chain.stored() == LATER


async def test_stop_waits_for_a_rescue_whose_command_has_ended(tmp_path, monkeypatch):
    chain, is_copying = Chain(tmp_path, "img"), asyncio.Event()

    async def wait_for_stop():
        is_copying.set()
        await live.until(lambda: bool(live.events("waiting_for_control_request")))
        assert live.app._disks.by_name["data"].store is not None
        monkeypatch.setattr(Client, "has_cancelled", lambda client: True)

    after_copy(monkeypatch, wait_for_stop)
    async with chain.served() as live:
        await chain.write(0, DATA)
        chain.image.unlink()
        rescuing = asyncio.create_task(chain.succeeds("disk rescue"))
        await is_copying.wait()
        live.app.stop()
        await live.drain()
        await rescuing
    assert await chain.stored() == DATA


@pytest.mark.slow
async def test_copy_does_not_take_the_reserve_of_the_disks(tmp_path, monkeypatch):
    chain = Chain(tmp_path, "img")
    usage = shutil.disk_usage(tmp_path)._replace(total=100 * MIB, free=10 * MIB)
    async with chain.served():
        await chain.write(0, DATA)
        chain.image.unlink()
        monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
        # The reserve of a drive is unknown if none of its images is at its path.
        monkeypatch.setattr(rescue_handler, "measure_reserves", AsyncMock(return_value=({}, set())))
        for options in ("--dry-run", ""):
            message = await chain.fails(f"disk rescue {options}")
            assert "must stay free" in message
            assert "`backup`" in message
        assert files_of(chain) == {}


def allocated_bytes(file):
    return 512 * file.stat().st_blocks


def require_visible_reserve(image):
    with image.open("rb") as file:
        if allocated_bytes(image) - data_bytes(file.fileno()) < 32 * MIB:
            pytest.skip("this file system does not tell reserved space from data")


@pytest.mark.slow(after=4)
@pytest.mark.parametrize("obstacle", [None, "no FIEMAP", "full drive", "quota"])
@pytest.mark.parametrize("suffix", ["img", "vhdx"])
async def test_reserved_space_is_kept_if_it_fits(tmp_path, monkeypatch, suffix, obstacle):
    def exceed_quota(*arguments):
        allocate_mode(*arguments)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    chain = Chain(tmp_path, suffix)
    chain.edit(kind="fixed", size="64 MiB")
    usage = shutil.disk_usage(tmp_path)._replace(total=100 * MIB, free=60 * MIB)
    fits = obstacle in (None, "no FIEMAP")
    async with chain.served():
        await chain.write(0, DATA)
        require_visible_reserve(chain.image)
        chain.image.unlink()
        if fits:  # the copy then needs no more space
            monkeypatch.setattr("pyiscsi_target.storage.space.SpacePlan.take", fail)
        if obstacle == "no FIEMAP":
            monkeypatch.setattr(open_copy, "has_fiemap", lambda fd: False)
        elif obstacle == "full drive":
            monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
        elif obstacle == "quota":
            monkeypatch.setattr(open_copy, "allocate_mode", exceed_quota)
        result = await chain.succeeds("disk rescue")
        assert ("did not fit" not in result.stderr) == fits
        assert (allocated_bytes(chain.image) >= 64 * MIB) == fits
        assert await chain.read() == DATA


@pytest.mark.slow
async def test_reserved_space_leaves_room_for_the_data_of_other_files(tmp_path, monkeypatch):
    lab = Chain(tmp_path)
    fixed = {"path": "a.img", "size": 64 * MIB, "kind": "fixed"}
    config_of(tmp_path, disks={"a": fixed, "b": {"path": "b.img"}})
    (tmp_path / "b.img").write_bytes(b"b" * 2 * MIB)
    async with lab.served():
        require_visible_reserve(tmp_path / "a.img")
        for image in tmp_path.glob("*.img"):
            image.unlink()
        monkeypatch.setattr(open_copy.SpacePlan, "spare_bytes", lambda plan: 65 * MIB)
        assert 'disk "a"' in (await lab.succeeds("disk rescue")).stderr


async def test_deleted_config_comes_back_with_its_comments_and_current_sizes(tmp_path):
    chain = Chain(tmp_path, "img")
    chain.config.write_text(f"# The lab\n{chain.config.read_text()}")
    async with chain.served():
        await chain.write(0, DATA)
        await chain.succeeds("disk resize data '2 MiB'")
        text = chain.config.read_text()
        chain.config.unlink()
        chain.image.unlink()
        await chain.succeeds("disk rescue --dry-run")
        advice = await fails("check", chain.config, status=2)
        assert "pyiscsi-target init" not in advice
        assert "Do not stop" in (await chain.paste(advice.partition("run: ")[2])).stderr
        assert chain.config.read_text() == text
        assert not chain.config.stat().st_mode & 0o077
    assert await chain.stored() == DATA


async def test_config_is_not_taken_from_the_server_of_another_file(tmp_path, monkeypatch):
    chain, other = Chain(tmp_path, "img"), tmp_path / "other.toml"
    async with chain.served():
        assert "Do not stop" in await fails("disk", "rescue", "--config", other, status=2)
        assert not other.exists()
        monkeypatch.chdir(chain.image.parent)
        assert "do not stop" in await fails("disk", "rescue", status=2)


async def test_renamed_directory_is_only_to_be_renamed_back(tmp_path):
    chain = Chain(tmp_path, "img")
    async with chain.served():
        chain.image.parent.rename(tmp_path / "renamed")
        (alert,) = await chain.alerts()
        assert alert["command"] is None
        assert "Rename the directory back" in await chain.fails("disk rescue data")
        assert not chain.image.parent.exists()


async def test_target_of_a_deleted_link_is_not_moved(tmp_path):
    chain, target = Chain(tmp_path, "img"), tmp_path / "target.img"
    done("create", target, "--size", "4MiB")
    chain.image.parent.mkdir()
    chain.image.symlink_to(target)
    async with chain.served():
        chain.image.unlink()
        assert f"link to {target}" in await chain.fails("disk rescue data")


async def test_truncated_image_is_not_copied(tmp_path):
    chain = Chain(tmp_path, "img")
    async with chain.served() as live:
        live.allowed_error += (str(chain.image), "disk_error", "disk_close_failed")
        os.truncate(chain.image, MIB)
        chain.image.unlink()
        assert "truncated" in await chain.fails("disk rescue")


async def test_each_disk_that_is_not_rescued_gets_a_line(tmp_path):
    lab = Chain(tmp_path)
    config_of(tmp_path, disks={name: {"path": f"{name}.img", "size": MIB} for name in "ab"})
    async with lab.served():
        for name in "ab":
            (tmp_path / "other").write_bytes(bytes(MIB))
            (tmp_path / "other").replace(tmp_path / f"{name}.img")
        first, second = (await lab.fails("disk rescue")).splitlines()
    assert first.startswith('disk "a" was not rescued')
    assert second.startswith('disk "b" was not rescued')


async def test_closed_disk_is_not_reported_as_intact(tmp_path):
    chain = Chain(tmp_path, "img")
    async with chain.served():
        chain.image.unlink()
    assert "trash" in await chain.fails("disk rescue")
    async with chain.served():
        assert "trash" in await chain.fails("disk rescue data")
        assert "not open" in (await chain.succeeds("disk rescue")).stderr


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", ["img", "vhdx", "vhd"])
async def test_directory_that_was_moved_to_another_drive_is_rescued_through_its_link(
    tmp_path, suffix
):
    chain = Chain(tmp_path, suffix)
    async with chain.served():
        await chain.write(0, DATA)
        larger = shutil.copytree(chain.image.parent, tmp_path / "larger")
        await chain.write(0, LATER)
        shutil.rmtree(chain.image.parent)
        chain.image.parent.symlink_to(larger)
        await chain.succeeds("disk rescue data")
        assert await chain.alerts() == []
    assert await data_in(larger / f"data.{suffix}") == LATER
    assert DATA in (larger / f"data.{suffix}.replacement1").read_bytes()


async def test_link_to_the_parent_of_another_image_is_not_followed(tmp_path):
    chain, golden = Chain(tmp_path), tmp_path / "golden.vhdx"
    await asyncio.to_thread(done, "create", golden, "--size", "4MiB")
    async with chain.served():
        child = chain.image.with_stem("child")
        await asyncio.to_thread(
            done, "create", child, "--parent", golden, "--parent-folder", tmp_path
        )
        chain.image.unlink()
        chain.image.symlink_to(golden)
        assert f"parent of {child}" in await chain.fails("disk rescue data")
        chain.image.unlink()
        await chain.succeeds("disk rescue data")


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("name", ["golden.vhdx", "data.vhdx"])
async def test_link_to_another_image_is_not_followed_wherever_its_children_are(tmp_path, name):
    chain, golden = Chain(tmp_path), tmp_path / "library" / name
    golden.parent.mkdir()
    await asyncio.to_thread(done, "create", golden, "--size", "4MiB")
    async with chain.served():
        chain.image.unlink()
        chain.image.symlink_to(golden)
        assert "is another image" in await chain.fails("disk rescue data")
        assert [*golden.parent.iterdir()] == [golden]
        chain.image.unlink()
        await chain.succeeds("disk rescue data")
