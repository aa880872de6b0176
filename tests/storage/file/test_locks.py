"""Locks that outlive the open file, as seen by their holder and by other processes."""

import errno
import os
from pathlib import Path

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file import locks as module
from pyiscsi_target.storage.file.locks import Locks, replace_file
from pyiscsi_target.storage.open import open_image


@pytest.fixture(params=["descriptions", "flock"], autouse=True)
def kind(request, monkeypatch):
    if request.param == "flock":
        monkeypatch.delattr("fcntl.F_OFD_SETLK")


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "disk.img"
    path.write_bytes(b"old".ljust(4096))
    return path


@pytest.fixture
def newer(tmp_path):
    path = tmp_path / "newer.img"
    path.write_bytes(b"new".ljust(4096))
    return path


def open_and_close(path, locks=None, *, read_only=False):
    open_image(path, read_only=read_only, locks=locks).close_blocking()


def is_busy(path, *, read_only=False):
    """Return whether opening the image without the locks fails because it is in use."""
    try:
        open_and_close(path, read_only=read_only)
    except StorageError as error:
        return error.fault is StorageFault.BUSY
    return False


async def test_image_stays_locked_between_close_and_reopen(image, newer):
    disk = open_image(image, read_only=False)
    with Locks() as locks:
        locks.keep(image, disk.locked_fd)
        await disk.close()
        assert is_busy(image)
        assert is_busy(image, read_only=True)
        open_and_close(image, locks, read_only=True)
        assert is_busy(image)
        replace_file(newer, image, locks)
        assert is_busy(image)
        disk = open_image(image, read_only=False, locks=locks)
    assert is_busy(image)
    into = bytearray(3)
    await disk.read(0, memoryview(into))
    assert into == b"new"
    await disk.close()
    assert not is_busy(image)


def test_an_image_that_is_not_opened_again_is_unlocked(image):
    disk = open_image(image, read_only=False)
    with Locks() as locks:
        locks.keep(image, disk.locked_fd)
        disk.close_blocking()
        with locks:  # nested, as in a function that receives them
            pass
        assert is_busy(image)
    assert not is_busy(image)
    open_and_close(image, locks)  # they no longer hold anything
    assert not is_busy(image)


def test_reopening_read_only_downgrades_the_lock(image):
    with Locks() as locks:
        locks.lock(image)
        assert is_busy(image, read_only=True)
        disk = open_image(image, read_only=True, locks=locks)
        assert is_busy(image, read_only=True)
    assert is_busy(image)
    assert not is_busy(image, read_only=True)
    disk.close_blocking()
    assert not is_busy(image)


def test_lock_holder_cannot_open_an_image_twice(image):
    """This happens when a reload reopens two disks."""
    with Locks() as locks:
        locks.lock(image)
        disk = open_image(image, read_only=False, locks=locks)
        locks.leave(image, disk.locked_fd)
        for read_only in (False, True):
            with pytest.raises(StorageError, match="in use"):
                open_image(image, read_only=read_only, locks=locks)
    assert is_busy(image, read_only=True)
    disk.close_blocking()


def test_lock_is_not_kept_for_a_replaced_image(image, newer):
    disk = open_image(image, read_only=False)
    newer.replace(image)
    with Locks() as locks:
        locks.keep(image, disk.locked_fd)
        disk.close_blocking()
        assert not is_busy(image)


def test_the_file_that_was_replaced_may_be_read_but_not_written(image, newer, tmp_path):
    """It becomes the parent of the new file."""
    snapshot = tmp_path / "snapshot.img"
    os.link(image, snapshot)
    with Locks() as locks:
        locks.lock(image)
        replace_file(newer, image, locks)
        assert is_busy(snapshot)
        assert not is_busy(snapshot, read_only=True)
    assert not is_busy(snapshot)


def test_file_in_use_cannot_replace_another(image, newer):
    reader = open_image(newer, read_only=True)
    with Locks() as locks:
        locks.lock(image)
        with pytest.raises(StorageError, match=r"newer.img: in use"):
            replace_file(newer, image, locks)
    reader.close_blocking()
    assert image.read_bytes().startswith(b"old")


def test_file_that_appeared_meanwhile_is_not_replaced(image, newer):
    """A program that ignores locks put it there, and it may be in use."""
    with Locks() as locks:
        locks.lock(image)
        image.unlink()
        image.write_bytes(b"third")
        with pytest.raises(StorageError, match="another process replaced this file"):
            replace_file(newer, image, locks)
    assert image.read_bytes() == b"third"


def test_replace_works_where_open_files_cannot_be_renamed(image, newer, monkeypatch):
    """As on Windows, the file is unlocked briefly and locked again."""
    replace = Path.replace

    def refuse_open_files(source, target):
        files = {os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()}
        if files & {str(source), str(target)}:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(target))
        return replace(source, target)

    monkeypatch.setattr(Path, "replace", refuse_open_files)
    with Locks() as locks:
        locks.lock(image)
        replace_file(newer, image, locks)
        assert is_busy(image)
    assert image.read_bytes().startswith(b"new")


def test_replace_waits_for_a_reader_that_locks_the_unlocked_image(image, newer, monkeypatch):
    replace, readers = Path.replace, []

    def rename_and_let_a_reader_in(source, target):
        if is_busy(image):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(target))
        replace(source, target)
        readers.append(module.open_locked(image, os.O_RDONLY, shared=True))

    monkeypatch.setattr(Path, "replace", rename_and_let_a_reader_in)
    monkeypatch.setattr("time.sleep", lambda _: os.close(readers.pop()))
    with Locks() as locks:
        locks.lock(image)
        replace_file(newer, image, locks)
        assert not readers
    assert image.read_bytes().startswith(b"new")


def test_failed_replace_keeps_the_old_lock_only(image, newer, monkeypatch):
    def fail(source, target):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with Locks() as locks:
        locks.lock(image)
        monkeypatch.setattr(Path, "replace", fail)
        with pytest.raises(OSError, match="Input/output"):
            replace_file(newer, image, locks)
        assert is_busy(image)
    assert not is_busy(newer)


async def test_open_retries_if_the_file_was_replaced_before_locking(image, newer, monkeypatch):
    """The caller gets the file that has the name now."""
    open_file = os.open

    def open_slowly(path, *arguments, **more):
        fd = open_file(path, *arguments, **more)
        if Path(path) == image and newer.exists():
            newer.replace(image)
        return fd

    monkeypatch.setattr(os, "open", open_slowly)
    disk = open_image(image, read_only=False)
    into = bytearray(3)
    await disk.read(0, memoryview(into))
    await disk.close()
    assert into == b"new"


def test_lack_of_descriptors_is_not_mistaken_for_a_replaced_file(image, monkeypatch):
    def refuse(path):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(module, "_descriptor", refuse)
    with pytest.raises(StorageError, match=r"Too many open files.*LimitNOFILE") as refused:
        open_image(image, read_only=False)
    assert refused.value.fault is not StorageFault.BUSY


def test_constantly_replaced_file_is_busy(image, monkeypatch):
    monkeypatch.setattr(module, "_has_name", lambda *_: False)
    with pytest.raises(StorageError, match="is being replaced") as refused:
        open_image(image, read_only=False)
    assert refused.value.fault is StorageFault.BUSY
