"""Turns the OSError of a file call into a `StorageError`."""

import errno
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ...linux.mount_table import mount_at
from ...util.failures import Failure, failure_of
from ...util.files import OpenedExclusively, is_file
from ...util.os_errors import reason
from ...windows.errors import ERROR_FILE_SYSTEM_LIMITATION, errno_of, windows_code
from ..base import FileTooLarge, StorageError, StorageFault
from ..devices.refusals import why_refused

# For an operation on an open image. Every other failure is a fault of the medium.
_FAULTS: dict[Failure | None, StorageFault] = {
    Failure.FULL: StorageFault.OUT_OF_SPACE,
    Failure.DENIED: StorageFault.READ_ONLY,
    Failure.DISCONNECTED: StorageFault.GONE,
}
_OPEN_FAULTS = _FAULTS | {
    Failure.ABSENT: StorageFault.MISSING,
    Failure.UNREACHABLE: StorageFault.MISSING,
    Failure.DISCONNECTED: StorageFault.MISSING,
    Failure.BUSY: StorageFault.BUSY,
    Failure.BAD_NAME: StorageFault.INVALID,
    Failure.UNSUITABLE: StorageFault.INVALID,
}

_OPENED_EXCLUSIVELY = (
    "in use by another process, such as Hyper-V or Microsoft's iSCSI Target Server, or mounted;"
    " shut down its virtual machine, remove it from that target (Remove-IscsiVirtualDisk keeps the"
    " file), or dismount it (Dismount-DiskImage)"
)

FAT_LIMIT = "FAT32 limits files to 4 GiB, so use another file system, such as ext4 or NTFS"
# A share or a FUSE file system does not show what it is stored on.
_UNKNOWN_LIMIT = (
    "the file system limits the size of files, as FAT32 does to 4 GiB, so use another one"
)
_FRAGMENT_LIMIT = "the file has too many fragments for NTFS, so defragment it or move it elsewhere"
_FAT_LIMIT_BYTES = 4 << 30


def is_on_fat(path: Path) -> bool:
    """Return whether a path, which need not exist, is on FAT32 or an older FAT. Blocking."""
    if sys.platform == "win32":
        from ...windows.files import file_system_at

        return file_system_at(path) in ("FAT32", "FAT")
    mount = mount_at(path)
    return mount is not None and mount.fs_type in ("vfat", "msdos")


def exceeds_fat_limit(path: Path, size_bytes: int) -> bool:
    """Return whether a file of this size is impossible because its path is on FAT. Blocking."""
    return size_bytes >= _FAT_LIMIT_BYTES and is_on_fat(path)


def _size_limit(error: OSError, name: str, offset_bytes: int | None = None) -> str | None:
    """Describe the file system's limit on the size of a file, if that has caused the error."""
    if windows_code(error) == ERROR_FILE_SYSTEM_LIMITATION:
        return _FRAGMENT_LIMIT
    path = Path(name)
    if errno_of(error) == errno.EFBIG:
        return FAT_LIMIT if is_on_fat(path) else _UNKNOWN_LIMIT
    # Windows reports FAT's limit with the same error as a full drive.
    if sys.platform == "win32" and errno_of(error) == errno.ENOSPC and is_on_fat(path):
        reachable_bytes = max(offset_bytes or 0, _size_on_full_drive(path))
        return FAT_LIMIT if reachable_bytes >= _FAT_LIMIT_BYTES else None
    return None


def _size_on_full_drive(path: Path) -> int:
    """Return the size at which a file, which need not exist, fills its drive, or 0 if unknown."""
    try:
        size_bytes = path.stat().st_size if is_file(path) else 0
        return size_bytes + shutil.disk_usage(path.parent).free
    except OSError:
        return 0


def storage_error(
    error: OSError, action: str, name: str, offset_bytes: int | None = None
) -> StorageError:
    """Return the `StorageError` for a failed `action`, such as "read", on the open image `name`."""
    fault = _FAULTS.get(failure_of(error), StorageFault.MEDIUM)
    where = "" if offset_bytes is None else f" at byte {offset_bytes}"
    message = f"{action}{where}: {reason(error)}"
    if limit := _size_limit(error, name, offset_bytes):
        message = f"{message.removesuffix('.')}; {limit}"
        return FileTooLarge(StorageFault.OUT_OF_SPACE, message, offset_bytes, subject=name)
    failure = StorageError(fault, message, offset_bytes, subject=name)
    failure.__cause__ = error  # for `is_drive_error`, even if the error is passed on, not raised
    # These errors mean that a network share has lost the file's handle.
    failure.is_permanent = error.errno in (errno.ESTALE, errno.EBADF)
    return failure


def open_error(error: OSError, name: str) -> StorageError:
    """Return the `StorageError` for an image that could not be opened or created."""
    if isinstance(error, OpenedExclusively):
        return StorageError(StorageFault.BUSY, _OPENED_EXCLUSIVELY, subject=name)
    fault = _OPEN_FAULTS.get(failure_of(error), StorageFault.MEDIUM)
    if limit := _size_limit(error, name):
        return FileTooLarge(fault, f"{reason(error).removesuffix('.')}; {limit}", subject=name)
    return StorageError(fault, why_refused(error) or reason(error), subject=name)


@contextmanager
def mapped_errors(image: str | Path) -> Iterator[None]:
    """Turn an OSError into a StorageError that names the file."""
    try:
        yield
    except OSError as error:
        name = error.filename2 or error.filename or image  # for a rename, the new name
        raise open_error(error, str(name)) from error
