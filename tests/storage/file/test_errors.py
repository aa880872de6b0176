import errno
import os
import sys
from types import SimpleNamespace

import pytest

from pyiscsi_target.linux.mount_table import MountEntry
from pyiscsi_target.storage.base import FileTooLarge, StorageFault
from pyiscsi_target.storage.file import errors
from pyiscsi_target.storage.file.errors import FAT_LIMIT, open_error, storage_error


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (errno.EIO, StorageFault.MEDIUM),
        (errno.ENOSPC, StorageFault.OUT_OF_SPACE),
        (errno.EDQUOT, StorageFault.OUT_OF_SPACE),
        (errno.EROFS, StorageFault.READ_ONLY),
        (errno.ESTALE, StorageFault.GONE),
        (errno.ENODEV, StorageFault.GONE),
        (errno.EBADF, StorageFault.GONE),
        (errno.ETIMEDOUT, StorageFault.MEDIUM),
    ],
)
def test_io_errno_maps_to_its_fault(code, fault):
    error = storage_error(OSError(code, os.strerror(code)), "read", "/a/disk", 512)
    assert error.fault is fault
    assert error.offset_bytes == 512
    assert str(error) == f"/a/disk: read at byte 512: {os.strerror(code)}"


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (errno.ENOENT, StorageFault.MISSING),
        (errno.ESTALE, StorageFault.MISSING),
        (errno.EHOSTUNREACH, StorageFault.MISSING),
        (errno.EBUSY, StorageFault.BUSY),
        (errno.EACCES, StorageFault.READ_ONLY),
        (errno.EISDIR, StorageFault.INVALID),
        (errno.ENOSPC, StorageFault.OUT_OF_SPACE),
    ],
)
def test_open_errno_maps_to_its_fault(code, fault):
    error = open_error(OSError(code, os.strerror(code)), "/a/disk")
    assert error.fault is fault
    assert "/a/disk" in str(error)


def test_error_without_an_errno_is_a_medium_error():
    error = storage_error(OSError("odd"), "flush", "/a/disk")
    assert error.fault is StorageFault.MEDIUM
    assert str(error) == "/a/disk: flush: odd"
    assert error.offset_bytes is None


@pytest.mark.skipif(sys.platform == "win32", reason="fakes Linux's mount table")
@pytest.mark.parametrize(("fs_type", "is_fat"), [("vfat", True), ("fuseblk", False)])
def test_size_limit_is_told_from_a_full_drive(monkeypatch, fs_type, is_fat):
    mount = MountEntry(1, "8:1", "/", "/a", "", fs_type, "")
    monkeypatch.setattr(errors, "mount_at", lambda path: mount)
    too_large, full = OSError(errno.EFBIG, "Datei zu groß"), OSError(errno.ENOSPC, "Voll")
    assert storage_error(too_large, "write", "/a/disk").fault is StorageFault.OUT_OF_SPACE
    for error in (storage_error(too_large, "write", "/a/disk"), open_error(too_large, "/a/disk")):
        assert isinstance(error, FileTooLarge)
        assert "4 GiB" in error.diagnosis
        assert (FAT_LIMIT in error.diagnosis) == is_fat
    assert "4 GiB" not in str(storage_error(full, "write", "/a/disk"))


def test_full_drive_on_windows_may_be_the_limit_of_fat(monkeypatch):
    monkeypatch.setattr(errors, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(errors, "is_on_fat", lambda path: path.name == "fat")
    full = OSError(errno.ENOSPC, "There is not enough space on the disk")
    assert FAT_LIMIT in str(storage_error(full, "write", "fat"))
    assert FAT_LIMIT not in str(storage_error(full, "write", "ntfs"))
