import errno
import os

import pytest

from pyiscsi_target.storage.base import StorageFault
from pyiscsi_target.storage.file.errors import open_error, storage_error


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        (errno.EIO, StorageFault.MEDIUM),
        (errno.ENOSPC, StorageFault.OUT_OF_SPACE),
        (errno.EDQUOT, StorageFault.OUT_OF_SPACE),
        (errno.EFBIG, StorageFault.OUT_OF_SPACE),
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
