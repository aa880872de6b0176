import errno
import os
import shutil
import sys
from pathlib import Path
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


@pytest.mark.parametrize(
    ("size_mib", "free_mib", "wanted_mib", "is_limit"),
    [(1, 0, 1, False), (1, 1024, 3072, False), (1, 1024, 4096, True), (2, 4094, 2, True)],
)
def test_full_drive_on_windows_is_told_from_the_limit_of_fat(
    monkeypatch, tmp_path, size_mib, free_mib, wanted_mib, is_limit
):
    monkeypatch.setattr(errors, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(errors, "is_on_fat", lambda path: path.name == "fat")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free_mib << 20))
    with open(tmp_path / "fat", "wb") as file:
        file.truncate(size_mib << 20)
    full = OSError(errno.ENOSPC, "There is not enough space on the disk")
    error = storage_error(full, "resize", str(tmp_path / "fat"), wanted_mib << 20)
    assert error.fault is StorageFault.OUT_OF_SPACE
    assert (FAT_LIMIT in str(error)) == isinstance(error, FileTooLarge) == is_limit
    assert FAT_LIMIT not in str(storage_error(full, "resize", "ntfs", wanted_mib << 20))


@pytest.mark.parametrize(("size_bytes", "is_limit"), [((4 << 30) - 1, False), (4 << 30, True)])
def test_only_an_image_of_4_gib_exceeds_the_limit_of_fat(monkeypatch, size_bytes, is_limit):
    monkeypatch.setattr(errors, "is_on_fat", lambda path: True)
    assert errors.exceeds_fat_limit(Path("fat"), size_bytes) == is_limit
