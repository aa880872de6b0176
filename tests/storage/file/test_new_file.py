"""Atomic file creation: a file is complete or absent."""

import errno
import os
import tempfile
import time

import pytest

from pyiscsi_target.backup.destination import LOCK
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.new_file import TEMPORARY_PREFIX, new_file
from pyiscsi_target.storage.file.os_lock import lock_image, try_lock
from pyiscsi_target.storage.open import open_image


def names(directory):
    return sorted(path.name for path in directory.iterdir())


def test_file_appears_only_when_complete(tmp_path):
    path = tmp_path / "disk.vhd"
    with new_file(path) as temporary:
        temporary.write_bytes(b"whole")
        assert not path.exists()
    assert path.read_bytes() == b"whole"
    assert names(tmp_path) == ["disk.vhd"]


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_failed_creation_leaves_no_file(tmp_path, error):
    def give_up():
        with new_file(tmp_path / "disk.vhd") as temporary:
            temporary.write_bytes(b"half")
            raise error

    with pytest.raises(error):
        give_up()
    assert names(tmp_path) == []


def test_existing_file_is_not_overwritten(tmp_path):
    path = tmp_path / "disk.vhd"
    path.write_bytes(b"old")
    with pytest.raises(StorageError, match="already exists") as caught, new_file(path):
        pytest.fail("the block must not run")
    assert caught.value.fault is StorageFault.INVALID
    assert path.read_bytes() == b"old"
    assert names(tmp_path) == ["disk.vhd"]


@pytest.mark.parametrize("overwrite", [False, True])
def test_file_created_meanwhile_is_not_overwritten(tmp_path, overwrite):
    path = tmp_path / "disk.vhd"
    with (
        pytest.raises(StorageError, match="another process created this file"),
        new_file(path, overwrite=overwrite),
    ):
        path.write_bytes(b"faster")
    assert path.read_bytes() == b"faster"
    assert names(tmp_path) == ["disk.vhd"]


def test_overwrite_keeps_the_old_file_until_the_new_one_is_complete(tmp_path):
    path = tmp_path / "disk.vhd"
    path.write_bytes(b"old")
    with new_file(path, overwrite=True) as temporary:
        temporary.write_bytes(b"new")
        assert path.read_bytes() == b"old"
    assert path.read_bytes() == b"new"
    with pytest.raises(ValueError, match="no"), new_file(path, overwrite=True):
        raise ValueError("no")
    assert path.read_bytes() == b"new"


def test_file_in_use_is_not_replaced(tmp_path):
    path = tmp_path / "disk.vhd"
    path.touch()
    fd = os.open(path, os.O_RDWR)
    lock_image(fd, str(path), shared=False)
    try:
        with pytest.raises(StorageError) as caught, new_file(path, overwrite=True):
            pytest.fail("the block must not run")
    finally:
        os.close(fd)
    assert caught.value.fault is StorageFault.BUSY


def test_file_being_replaced_cannot_be_opened(tmp_path):
    """Anything that a server wrote to it would be lost."""
    path = tmp_path / "disk.img"
    path.write_bytes(bytes(512))
    with new_file(path, overwrite=True) as temporary:
        temporary.write_bytes(b"new".ljust(512))
        with pytest.raises(StorageError, match="in use by another process"):
            open_image(path, read_only=False)
    open_image(path, read_only=False).close_blocking()


def test_only_files_are_replaced(tmp_path):
    with pytest.raises(StorageError, match="not a file"), new_file(tmp_path, overwrite=True):
        pytest.fail("the block must not run")


def test_missing_directory_fails_with_missing(tmp_path):
    with pytest.raises(StorageError) as caught, new_file(tmp_path / "none" / "disk.vhd"):
        pytest.fail("the block must not run")
    assert caught.value.fault is StorageFault.MISSING


def test_file_is_renamed_where_hard_links_are_unsupported(tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "no links here")

    monkeypatch.setattr(os, "link", refuse)
    with new_file(tmp_path / "disk.vhd") as temporary:
        temporary.write_bytes(b"whole")
    assert names(tmp_path) == ["disk.vhd"]


def test_creation_error_names_the_requested_file(tmp_path, monkeypatch):
    """It must not mention the temporary file."""

    def refuse(suffix, prefix, directory):
        name = f"{directory}/{prefix}random{suffix}"
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), name)

    monkeypatch.setattr(tempfile, "mkstemp", refuse)
    path = tmp_path / "disk.vhd"
    with pytest.raises(StorageError) as refused, new_file(path):
        pass
    assert str(refused.value) == f"{path}: Permission denied"


def test_next_file_removes_what_killed_processes_have_left(tmp_path):
    for name in ("dead.tmp", "locked.tmp", "recent.tmp", "probe/source", "busy/.lock"):
        (path := tmp_path / f"{TEMPORARY_PREFIX}{name}").parent.mkdir(exist_ok=True)
        path.write_bytes(b"data")
    (tmp_path / ".other.tmp").touch()
    for path in {*tmp_path.iterdir()} - {tmp_path / f"{TEMPORARY_PREFIX}recent.tmp"}:
        os.utime(path, (0, 0))
    with (
        open(tmp_path / f"{TEMPORARY_PREFIX}locked.tmp", "r+b") as file,
        open(tmp_path / f"{TEMPORARY_PREFIX}busy" / LOCK, "r+b") as lock,
    ):
        assert try_lock(lock.fileno(), shared=False)
        lock_image(file.fileno(), "locked", shared=False)
        with new_file(tmp_path / "disk.vhd"):
            pass
    left = [name.removeprefix(TEMPORARY_PREFIX) for name in names(tmp_path)]
    assert left == [".other.tmp", "busy", "locked.tmp", "recent.tmp", "disk.vhd"]


def test_new_files_survive_each_other_on_a_share_whose_clock_is_behind(tmp_path, monkeypatch):
    share_s = time.time()
    leftover = tmp_path / f"{TEMPORARY_PREFIX}killed.tmp"
    leftover.touch()
    os.utime(leftover, (share_s - 120, share_s - 120))
    monkeypatch.setattr(time, "time", lambda: share_s + 120)
    with new_file(tmp_path / "a.img"), new_file(tmp_path / "b.img"):
        pass
    assert names(tmp_path) == ["a.img", "b.img"]
