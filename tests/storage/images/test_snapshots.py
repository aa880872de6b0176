"""Snapshots: their names, their content, and the state after a failure."""

import asyncio
import errno
import os
import time
from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.blocks import chain
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import new_file
from pyiscsi_target.storage.file.os_lock import lock_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import (
    list_snapshots,
    restore_snapshot,
    take_snapshot,
)
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.snapshot_names import snapshot_path
from tests.support.system.small_file_system import small_file_system

MIB = 1 << 20


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "data.img"
    path.write_bytes(b"first" + bytes(MIB))
    path.chmod(0o640)
    return path


def write(image, data):
    with open(image, "r+b") as file:
        file.write(data)


def names(image):
    return [snapshot.name for snapshot in list_snapshots(image)]


def test_copy_needs_only_the_space_that_a_compressed_image_takes(image, monkeypatch):
    monkeypatch.setattr(new_file, "allocated_bytes", lambda path: 1 << 60)
    monkeypatch.setattr(snapshots, "_has_reflinks", lambda image: False)
    snapshots.require_takeable(image, "one")
    monkeypatch.setattr(snapshots, "space_used", lambda path, status: 1 << 60)
    with pytest.raises(StorageError) as error:
        snapshots.require_takeable(image, "one")
    assert error.value.fault is StorageFault.OUT_OF_SPACE


def test_restore_returns_to_the_content_of_the_snapshot(image):
    taken = take_snapshot(image, "one")
    assert taken.path == image.with_name("data@one.img")
    write(image, b"later")
    take_snapshot(image, "two")
    write(image, b"third")
    assert names(image) == ["one", "two"]
    for name, content in (("one", b"first"), ("two", b"later"), ("one", b"first")):
        restore_snapshot(image, name)
        assert image.read_bytes() == content + bytes(MIB)
        write(image, b"again")
    assert names(image) == ["one", "two"]
    assert image.stat().st_mode & 0o777 == 0o640
    assert taken.path.stat().st_mode & 0o777 == 0o440


@pytest.fixture(params=["real", "simulated"])
def without_modes(request, tmp_path, monkeypatch):
    """A directory on a file system that does not store permissions."""
    if request.param == "real":
        with small_file_system(tmp_path, "ntfs") as mounted:
            yield mounted
        return
    monkeypatch.setattr(os, "chmod", lambda *arguments, **more: None)
    monkeypatch.setattr(Path, "chmod", lambda *arguments, **more: None)
    yield tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
def test_snapshots_work_on_a_file_system_without_permissions(without_modes, suffix):
    """The name alone identifies a snapshot, even if the image no longer descends from it."""
    image = without_modes / f"data{suffix}"
    create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, MIB))
    for name in ("one", "two", "three"):
        take_snapshot(image, name)
    restore_snapshot(image, "one")
    assert names(image) == ["one", "two", "three"]
    with pytest.raises(StorageError, match="this snapshot already exists"):
        take_snapshot(image, "two")
    for name in ("three", "two", "one"):
        delete_snapshot(image, name)
    assert names(image) == []
    assert not [path for path in without_modes.iterdir() if "@" in path.name]


def test_served_disk_with_a_snapshot_name_is_not_deleted(without_modes):
    image, other = without_modes / "data.img", without_modes / "data@home.img"
    image.write_bytes(b"first")
    other.write_bytes(b"other")
    with open(other, "r+b") as served:
        lock_image(served.fileno(), str(other), shared=False)
        with pytest.raises(StorageError) as raised:
            delete_snapshot(image, "home")
    assert raised.value.fault is StorageFault.BUSY
    assert other.read_bytes() == b"other"


def test_writable_file_with_a_snapshot_name_is_not_a_snapshot(image):
    """The name is not enough on a file system that stores permissions."""
    image.with_name("data@home.img").write_bytes(b"other")
    assert names(image) == []


def test_snapshot_fails_without_hard_links(tmp_path, monkeypatch):
    def link(*arguments, **more):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    image = tmp_path / "data.vhdx"
    create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, MIB))
    monkeypatch.setattr(os, "link", link)
    with pytest.raises(StorageError, match="need hard links, which this file system lacks"):
        take_snapshot(image, "one")
    assert list(tmp_path.iterdir()) == [image]


def test_duplicate_snapshot_name_is_rejected(image):
    take_snapshot(image, "one")
    write(image, b"later")
    with pytest.raises(StorageError, match="this snapshot already exists") as raised:
        take_snapshot(image, "one")
    assert raised.value.fault is StorageFault.INVALID
    restore_snapshot(image, "one")
    assert image.read_bytes().startswith(b"first")


@pytest.mark.parametrize("name", ["", "a/b", "..", ".", "-x", "a b", "é", "x" * 65, "a\n"])
def test_invalid_snapshot_name_is_rejected(image, name):
    with pytest.raises(StorageError, match="not a valid snapshot name"):
        take_snapshot(image, name)
    assert list(image.parent.iterdir()) == [image]


def test_restoring_a_missing_snapshot_lists_the_existing_ones(image):
    take_snapshot(image, "one")
    with pytest.raises(
        StorageError, match=r"no such snapshot of data.img; existing snapshots: one"
    ) as error:
        restore_snapshot(image, "two")
    assert error.value.fault is StorageFault.MISSING
    assert image.read_bytes().startswith(b"first")


def test_deleting_a_snapshot_keeps_the_image_and_other_snapshots(image):
    for name in ("one", "two"):
        take_snapshot(image, name)
    delete_snapshot(image, "one")
    assert names(image) == ["two"]
    assert image.read_bytes().startswith(b"first")
    with pytest.raises(StorageError, match="existing snapshots: two"):
        delete_snapshot(image, "one")


def test_files_with_other_names_are_not_snapshots(image):
    for name in ("data@.img", "data@a b.img", "data@x.img.tmp", "other@x.img", "data.img.1"):
        (image.parent / name).touch()
    assert names(image) == []
    assert names(image.with_name("else.img")) == []


def test_raw_snapshot_above_the_copy_limit_is_rejected_only_while_served(image, monkeypatch):
    monkeypatch.setattr(snapshots, "COPY_LIMIT_BYTES", 4096)
    monkeypatch.setattr(new_file, "share_blocks", lambda *_: False)
    with pytest.raises(StorageError, match="too much to copy"):
        snapshots.require_takeable(image, "one", is_served=True)
    snapshots.require_takeable(image, "one")
    take_snapshot(image, "one")
    assert names(image) == ["one"]


def test_snapshot_of_a_missing_image_fails(tmp_path):
    with pytest.raises(StorageError) as error:
        take_snapshot(tmp_path / "data.img", "one")
    assert error.value.fault is StorageFault.MISSING
    assert not list(tmp_path.iterdir())
    with pytest.raises(StorageError):
        snapshot_path(tmp_path / "data.img", "")


# Formats with differencing images


@pytest.fixture(params=[".vhd", ".vhdx"])
def dynamic_image(request, tmp_path):
    """A dynamic image of 64 MiB."""
    path = tmp_path / f"data{request.param}"
    create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, 64 * MIB))
    return path


async def change(image, data, offset_bytes=0):
    disk = open_image(image, read_only=False)
    await disk.write(offset_bytes, [data.ljust(512, b"\0")])
    await disk.close()


async def content(image, offset_bytes=0):
    disk = open_image(image, read_only=True)
    into = bytearray(512)
    await disk.read(offset_bytes, memoryview(into))
    await disk.close()
    return bytes(into).rstrip(b"\0")


@pytest.mark.slow
async def test_each_snapshot_in_a_chain_can_be_restored(dynamic_image):
    """Each is the parent of the next one, and a restore starts a new branch."""
    await change(dynamic_image, b"first")
    await change(dynamic_image, b"elsewhere", 40 * MIB)
    take_snapshot(dynamic_image, "one")
    await change(dynamic_image, b"second")
    take_snapshot(dynamic_image, "two")
    await change(dynamic_image, b"third", 8 * MIB)
    assert [await content(dynamic_image, at) for at in (0, 8 * MIB, 40 * MIB)] == [
        b"second",
        b"third",
        b"elsewhere",
    ]
    restore_snapshot(dynamic_image, "one")
    assert [await content(dynamic_image, at) for at in (0, 8 * MIB)] == [b"first", b""]
    await change(dynamic_image, b"branch")
    restore_snapshot(dynamic_image, "two")
    assert [await content(dynamic_image, at) for at in (0, 8 * MIB)] == [b"second", b""]
    assert sorted(names(dynamic_image)) == ["one", "two"]
    assert len(list(dynamic_image.parent.iterdir())) == 5  # each snapshot has a label


@pytest.mark.slow
async def test_deleting_all_snapshots_merges_them_into_the_image(dynamic_image):
    os.chmod(dynamic_image, 0o640)
    await change(dynamic_image, b"first")
    await change(dynamic_image, b"elsewhere", 40 * MIB)
    for name in ("one", "two"):
        take_snapshot(dynamic_image, name)
        await change(dynamic_image, name.encode(), 8 * MIB)
    for name in ("two", "one"):
        await asyncio.to_thread(delete_snapshot, dynamic_image, name)
        offsets = (0, 8 * MIB, 40 * MIB)
        assert [await content(dynamic_image, at) for at in offsets] == [
            b"first",
            b"two",
            b"elsewhere",
        ]
        await change(dynamic_image, b"again", 16 * MIB)
    assert list(dynamic_image.parent.iterdir()) == [dynamic_image]
    assert os.stat(dynamic_image).st_mode & 0o777 == 0o640
    assert await content(dynamic_image, 16 * MIB) == b"again"


def test_link_error_names_the_snapshot_file(dynamic_image, monkeypatch):

    def deny(source, target):
        raise OSError(errno.EACCES, os.strerror(errno.EACCES), source, None, target)

    monkeypatch.setattr(os, "link", deny)
    with pytest.raises(StorageError) as raised:
        take_snapshot(dynamic_image, "one")
    assert str(raised.value) == f"{snapshot_path(dynamic_image, 'one')}: Permission denied"


@pytest.mark.slow
async def test_failure_to_create_the_child_leaves_the_image_unchanged(dynamic_image, monkeypatch):
    await change(dynamic_image, b"first")

    def fail(child, parent, **options):
        raise StorageError(StorageFault.OUT_OF_SPACE, "full")

    with monkeypatch.context() as broken:
        broken.setattr(snapshots, "create_child", fail)
        with pytest.raises(StorageError, match="full"):
            take_snapshot(dynamic_image, "one")
    assert list(dynamic_image.parent.iterdir()) == [dynamic_image]
    await change(dynamic_image, b"second")
    take_snapshot(dynamic_image, "one")
    await change(dynamic_image, b"third")
    restore_snapshot(dynamic_image, "one")
    assert await content(dynamic_image) == b"second"


async def test_snapshot_can_be_retaken_after_a_crash_before_the_child_was_created(dynamic_image):
    """The image then has a second name, which is not a snapshot because it would change."""
    await change(dynamic_image, b"first")
    os.link(dynamic_image, snapshot_path(dynamic_image, "one"))
    dynamic_image.with_name(f".{dynamic_image.name}.tmp{dynamic_image.suffix}").touch()
    assert names(dynamic_image) == []
    take_snapshot(dynamic_image, "one")
    await change(dynamic_image, b"second")
    restore_snapshot(dynamic_image, "one")
    assert await content(dynamic_image) == b"first"
    assert len(list(dynamic_image.parent.iterdir())) == 3  # including the label


def test_partial_copy_left_by_a_crash_is_removed_by_any_later_snapshot(tmp_path):
    image = tmp_path / "data.img"
    image.write_bytes(bytes(512))
    (tmp_path / ".data@killed.img.tmp.img").touch()
    (tmp_path / ".other@running.img.tmp.img").touch()
    take_snapshot(image, "next")
    names = {path.name for path in tmp_path.iterdir()}
    assert names == {
        "data.img",
        "data@next.img",
        ".data@next.img.json",
        ".other@running.img.tmp.img",
    }


@pytest.mark.slow
async def test_hard_link_left_by_a_crash_never_becomes_a_snapshot(dynamic_image):
    """It would look like one as soon as another file replaces the image."""
    await change(dynamic_image, b"first")
    take_snapshot(dynamic_image, "zero")
    unfinished = snapshot_path(dynamic_image, "one")
    os.link(dynamic_image, unfinished)
    await change(dynamic_image, b"second")
    take_snapshot(dynamic_image, "two")
    assert names(dynamic_image) == ["zero", "two"]
    for step in (
        lambda: restore_snapshot(dynamic_image, "two"),
        lambda: delete_snapshot(dynamic_image, "two"),
    ):
        os.link(dynamic_image, unfinished)
        await asyncio.to_thread(step)
        assert not unfinished.exists()
    assert await content(dynamic_image) == b"second"
    assert names(dynamic_image) == ["zero"]


@pytest.mark.slow
async def test_failed_directory_sync_keeps_the_snapshot(dynamic_image, monkeypatch):
    """The new child already depends on it."""
    await change(dynamic_image, b"first")

    def fail(directory):
        if dynamic_image.stat().st_nlink == 1:  # the child has replaced it
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as broken:
        broken.setattr(snapshots, "sync_directory", fail)
        with pytest.raises(StorageError, match="Input/output error"):
            take_snapshot(dynamic_image, "one")
    assert await content(dynamic_image) == b"first"
    await change(dynamic_image, b"second")
    restore_snapshot(dynamic_image, "one")
    assert await content(dynamic_image) == b"first"


@pytest.mark.exhaustive
async def test_snapshot_beyond_the_maximum_chain_depth_is_rejected(dynamic_image):
    await change(dynamic_image, b"first")
    for number in range(1, chain.MAX_DEPTH):
        take_snapshot(dynamic_image, f"s{number}")
    for _ in range(2):
        with pytest.raises(StorageError, match="more than 64 files in the chain of parents"):
            take_snapshot(dynamic_image, "one-more")
    assert len(list(dynamic_image.parent.glob("[!.]*"))) == chain.MAX_DEPTH
    assert await content(dynamic_image) == b"first"
    await asyncio.to_thread(delete_snapshot, dynamic_image, "s5")
    take_snapshot(dynamic_image, "one-more")
    assert await content(dynamic_image) == b"first"


async def test_snapshot_fails_if_the_image_name_has_a_backslash(tmp_path):
    """Parent paths use Windows syntax, so the child could not find its parent."""
    image = tmp_path / "a\\b.vhd"
    create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, MIB))
    await change(image, b"first")
    with pytest.raises(StorageError, match="is missing"):
        take_snapshot(image, "one")
    assert await content(image) == b"first"
    assert os.listdir(tmp_path) == [image.name]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
async def test_unrelated_image_with_a_snapshot_name_is_never_touched(tmp_path, suffix):
    """It is never overwritten, restored from, or deleted."""
    image, other = tmp_path / f"data{suffix}", tmp_path / f"data@old{suffix}"
    for path, text in ((image, b"data"), (other, b"other")):
        create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, 4 * MIB))
        await change(path, text)
    assert names(image) == []
    for action in (restore_snapshot, delete_snapshot):
        with pytest.raises(StorageError, match="no such snapshot of"):
            await asyncio.to_thread(action, image, "old")
    with pytest.raises(StorageError, match="already exists and is not a snapshot"):
        take_snapshot(image, "old")
    assert [await content(path) for path in (image, other)] == [b"data", b"other"]
    take_snapshot(image, "new")
    assert names(image) == ["new"]


async def test_snapshot_that_a_crash_left_writable_can_be_restored(dynamic_image):
    await change(dynamic_image, b"first")
    snapshot = take_snapshot(dynamic_image, "one")
    os.chmod(snapshot.path, 0o600)
    assert names(dynamic_image) == ["one"]
    await change(dynamic_image, b"second")
    restore_snapshot(dynamic_image, "one")
    assert await content(dynamic_image) == b"first"


def test_snapshot_time_is_when_it_was_taken(dynamic_image):
    """It is not the time of the disk's last write."""
    os.utime(dynamic_image, (1e9, 1e9))
    before_s = time.time()
    snapshot = take_snapshot(dynamic_image, "one")
    assert before_s - 2 <= snapshot.taken_s <= time.time() + 2


@pytest.mark.slow
async def test_image_is_locked_while_a_snapshot_is_being_taken(dynamic_image, monkeypatch):
    """Another process would mistake the image's second name for a crash leftover."""
    await change(dynamic_image, b"first")
    take_snapshot(dynamic_image, "zero")
    await change(dynamic_image, b"second")

    def meanwhile(child, parent, **options):
        with pytest.raises(StorageError, match="in use by another process"):
            delete_snapshot(dynamic_image, "zero")
        with pytest.raises(StorageError, match="in use by another process"):
            open_image(dynamic_image, read_only=False)
        create_child(child, parent)

    monkeypatch.setattr(snapshots, "create_child", meanwhile)
    await asyncio.to_thread(take_snapshot, dynamic_image, "one")
    assert names(dynamic_image) == ["zero", "one"]
    assert await content(dynamic_image) == b"second"
