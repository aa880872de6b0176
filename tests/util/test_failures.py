"""What the error of a file call says about the file."""

import errno
import os

import pytest

from pyiscsi_target.storage.base import StorageFault
from pyiscsi_target.storage.file.errors import open_error, storage_error
from pyiscsi_target.util.failures import Failure, failure_of
from pyiscsi_target.util.files import is_drive_error, is_unreachable

MISSING, INVALID, MEDIUM = StorageFault.MISSING, StorageFault.INVALID, StorageFault.MEDIUM
# The errno, the Windows error, the kind, whether it is the drive's, and the fault of an `open`
TABLE = [
    (errno.ENOENT, None, Failure.ABSENT, False, MISSING),
    (errno.ENOTDIR, None, Failure.ABSENT, False, MISSING),
    (errno.ELOOP, None, Failure.BAD_NAME, False, INVALID),
    (errno.ENAMETOOLONG, None, Failure.BAD_NAME, False, INVALID),
    (errno.EACCES, None, Failure.DENIED, False, StorageFault.READ_ONLY),
    (errno.EROFS, None, Failure.DENIED, False, StorageFault.READ_ONLY),
    (errno.EBUSY, None, Failure.BUSY, False, StorageFault.BUSY),
    (errno.EISDIR, None, Failure.UNSUITABLE, False, INVALID),
    (errno.EINVAL, None, Failure.UNSUITABLE, False, INVALID),
    (None, None, Failure.UNSUITABLE, False, INVALID),
    (errno.ENOSPC, None, Failure.FULL, True, StorageFault.OUT_OF_SPACE),
    (errno.EIO, None, Failure.DAMAGED, True, MEDIUM),
    (errno.EBADMSG, None, Failure.DAMAGED, True, MEDIUM),
    (errno.EHOSTDOWN, None, Failure.UNREACHABLE, True, MISSING),
    (errno.ETIMEDOUT, None, Failure.UNREACHABLE, True, MISSING),
    (errno.ESTALE, None, Failure.DISCONNECTED, True, MISSING),
    (errno.ENOTCONN, None, Failure.DISCONNECTED, True, MISSING),
    (errno.EMFILE, None, Failure.UNKNOWN, True, MEDIUM),
    (errno.ENOENT, 3, Failure.ABSENT, False, MISSING),  # ERROR_PATH_NOT_FOUND
    (errno.EINVAL, 123, Failure.BAD_NAME, False, INVALID),  # ERROR_INVALID_NAME
    (errno.EACCES, 5, Failure.DENIED, False, StorageFault.READ_ONLY),  # ERROR_ACCESS_DENIED
    (errno.EINVAL, 4390, Failure.UNSUITABLE, False, INVALID),  # ERROR_NOT_A_REPARSE_POINT
    (errno.EACCES, 23, Failure.DAMAGED, True, MEDIUM),  # ERROR_CRC
    (errno.ENOENT, 53, Failure.UNREACHABLE, True, MISSING),  # ERROR_BAD_NETPATH
    (errno.EACCES, 21, Failure.DISCONNECTED, True, MISSING),  # ERROR_NOT_READY
    (errno.EINVAL, 240, Failure.UNKNOWN, True, MEDIUM),  # ERROR_VC_DISCONNECTED
    (errno.EINVAL, 362, Failure.UNKNOWN, True, MEDIUM),  # ERROR_CLOUD_FILE_PROVIDER_NOT_RUNNING
]


def failure(number, windows_code=None, path="file"):
    error = OSError(number, os.strerror(number or 0), path)
    error.winerror = windows_code
    return error


@pytest.mark.parametrize(("number", "code", "kind", "is_of_drive", "fault"), TABLE)
def test_error_has_one_kind_that_all_layers_use(number, code, kind, is_of_drive, fault):
    error = failure(number, code)
    assert failure_of(error) is kind
    assert failure_of(storage_error(error, "read", "file")) is kind
    assert is_drive_error(error) is is_of_drive
    assert is_unreachable(error) is is_of_drive
    assert open_error(error, "file").fault is fault


def test_error_that_no_file_call_has_caused_has_no_kind():
    assert failure_of(ValueError()) is None
    assert not is_drive_error(ValueError())
    assert not is_unreachable(ValueError())


@pytest.mark.parametrize(
    ("number", "path", "is_damage"),
    [(errno.EIO, None, True), (errno.EIO, "file", False), (errno.ENOTCONN, None, False)],
)
def test_only_a_damaged_read_is_a_bad_sector(number, path, is_damage):
    error = ValueError()
    error.__cause__ = storage_error(failure(number, path=path), "read", "file")
    assert is_unreachable(error) is not is_damage
