"""The Win32 file functions that Python lacks. Import this module only on Windows."""

import ctypes
import mmap
import msvcrt
import os
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from ctypes import wintypes
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID
from pathlib import Path
from typing import Any

from .errors import DRIVE_ERRORS, ERROR_FILE_SYSTEM_LIMITATION, ERROR_GEN_FAILURE

assert sys.platform == "win32"  # for mypy

_LOCKED_BYTE = 1 << 62
_LOCKFILE_FAIL_IMMEDIATELY, _LOCKFILE_EXCLUSIVE_LOCK = 1, 2
_NOT_SUPPORTED = frozenset({1, 50})  # ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED
_ERROR_USER_MAPPED_FILE = 1224
_CANNOT_PUNCH = _NOT_SUPPORTED | {ERROR_FILE_SYSTEM_LIMITATION, _ERROR_USER_MAPPED_FILE}
# A file system that cannot flush directories may report only a general failure.
_DIRECTORY_FLUSH_ERRORS = DRIVE_ERRORS.keys() - {ERROR_GEN_FAILURE}
_ERROR_SHARING_VIOLATION, _ERROR_HANDLE_EOF, _ERROR_MORE_DATA, _ERROR_IO_PENDING = 32, 38, 234, 997
_STATUS_SUCCESS = 0
_GENERIC_READ, _GENERIC_WRITE, _FILE_ADD_FILE = 0x8000_0000, 0x4000_0000, 0x2
_FILE_SHARE_NONE, _FILE_SHARE_READ_WRITE, _FILE_SHARE_ALL = 0, 3, 7
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_FILE_FLAG_OVERLAPPED, _FILE_FLAG_NO_BUFFERING = 0x4000_0000, 0x2000_0000
_FILE_FLAG_DELETE_ON_CLOSE, _FILE_FLAG_BACKUP_SEMANTICS = 0x0400_0000, 0x0200_0000
_FILE_FLAG_OPEN_REPARSE_POINT = 0x0020_0000
_FILE_ATTRIBUTE_RECALL_ON_DATA_ACCESS = 0x0040_0000
_FILE_PERSISTENT_ACLS, _FILE_SUPPORTS_SPARSE_FILES = 0x8, 0x40
_FSCTL_SET_SPARSE, _FSCTL_SET_ZERO_DATA = 0x0009_00C4, 0x0009_80C8
_FSCTL_QUERY_ALLOCATED_RANGES = 0x0009_40CF
_FILE_END_OF_FILE_INFO = 6
_INVALID_HANDLE_VALUE = HANDLE(-1).value
_MAX_TRANSFER_BYTES = 1 << 30
_MAX_PATH_LENGTH = 32768
_RANGES_PER_CALL = 64
_SECTOR_BYTES = 4096  # the largest sector size; unbuffered reads must be aligned to sectors

STORED_ELSEWHERE = (
    stat.FILE_ATTRIBUTE_REPARSE_POINT
    | stat.FILE_ATTRIBUTE_OFFLINE
    | _FILE_ATTRIBUTE_RECALL_ON_DATA_ACCESS
)
"""The attributes of a deduplicated or tiered file."""


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("Internal", ctypes.c_size_t),  # the status
        ("InternalHigh", ctypes.c_size_t),  # the number of bytes transferred
        ("Offset", DWORD),
        ("OffsetHigh", DWORD),
        ("hEvent", HANDLE),
    )


_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_c_runtime = ctypes.CDLL("ucrtbase")


def _function(name: str, result: type, *arguments: Any) -> Any:
    function = getattr(_kernel32, name)
    function.restype, function.argtypes = result, arguments
    return function


_AT, _COUNT = ctypes.POINTER(_Overlapped), wintypes.LPDWORD
_lock = _function("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, _AT)
_unlock = _function("UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, _AT)
_create = _function("CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_flush = _function("FlushFileBuffers", BOOL, HANDLE)
_reopen = _function("ReOpenFile", HANDLE, HANDLE, DWORD, DWORD, DWORD)
_read = _function("ReadFile", BOOL, HANDLE, LPVOID, DWORD, _COUNT, _AT)
_write = _function("WriteFile", BOOL, HANDLE, LPVOID, DWORD, _COUNT, _AT)
_result = _function("GetOverlappedResult", BOOL, HANDLE, _AT, _COUNT, BOOL)
_create_event = _function("CreateEventW", HANDLE, LPVOID, BOOL, BOOL, LPVOID)
_close = _function("CloseHandle", BOOL, HANDLE)
_control = _function(
    "DeviceIoControl", BOOL, HANDLE, DWORD, LPVOID, DWORD, LPVOID, DWORD, _COUNT, _AT
)
_set_information = _function("SetFileInformationByHandle", BOOL, HANDLE, DWORD, LPVOID, DWORD)
_final_path = _function("GetFinalPathNameByHandleW", DWORD, HANDLE, wintypes.LPWSTR, DWORD, DWORD)
_volume_information = _function(
    "GetVolumeInformationByHandleW", BOOL, HANDLE, LPVOID, DWORD, *[_COUNT] * 3, LPVOID, DWORD
)
_volume_information_at = _function(
    "GetVolumeInformationW", BOOL, LPCWSTR, LPVOID, DWORD, *[_COUNT] * 3, LPVOID, DWORD
)
_stored_size = _function("GetCompressedFileSizeW", DWORD, LPCWSTR, _COUNT)
_get_information = _function("GetFileInformationByHandleEx", BOOL, HANDLE, DWORD, LPVOID, DWORD)


def error_for(code: int, filename: str | None) -> OSError:
    """Return the exception for a Windows error code."""
    return OSError(None, ctypes.FormatError(code).strip().rstrip("."), filename, code)


def _last_error() -> OSError:
    return ctypes.WinError(ctypes.get_last_error())


def take_c_runtime_error() -> int:
    """Return and clear the Windows error of this thread's last failed call to the C runtime."""
    code = DWORD()
    _c_runtime._get_doserrno(ctypes.byref(code))
    _c_runtime._set_doserrno(0)
    return code.value


def _at(offset_bytes: int) -> _Overlapped:
    return _Overlapped(Offset=offset_bytes & 0xFFFF_FFFF, OffsetHigh=offset_bytes >> 32)


class _Event:
    """An event that an overlapped call resets when it starts, and sets when it completes."""

    def __init__(self) -> None:
        self.handle: int = _create_event(None, True, False, None)
        if not self.handle:
            raise _last_error()

    def __del__(self, close: Any = _close) -> None:  # at exit, the module's names may be gone
        close(self.handle)


_unused = threading.local()  # has the thread's `event` between its calls


def _wait_for(function: Any, handle: int, *arguments: object, at: _Overlapped) -> tuple[int, int]:
    """Make a call on a synchronous or overlapped handle. Returns its error code and byte count."""
    # After an exception such as KeyboardInterrupt, the event is not reused, because the abandoned
    # call could set it during a later one.
    event = vars(_unused).pop("event", None) or _Event()
    at.hEvent = event.handle
    code = 0 if function(handle, *arguments, None, at) else ctypes.get_last_error()
    if code in (0, _ERROR_IO_PENDING) and at.Internal == _STATUS_SUCCESS:
        code = 0  # waiting would release the interpreter lock again
    elif code in (0, _ERROR_IO_PENDING, _ERROR_MORE_DATA):
        code = 0 if _result(handle, at, DWORD(), True) else ctypes.get_last_error()
    _unused.event = event
    return code, at.InternalHigh


# Opening and locking


def _open(path: str | Path, access: int, sharing: int, disposition: int, flags: int = 0) -> int:
    name = os.fspath(path)
    if "\0" in name:
        raise ValueError("embedded null character")
    handle: int = _create(name, access, sharing, None, disposition, flags, None)
    if handle == _INVALID_HANDLE_VALUE:
        raise error_for(ctypes.get_last_error(), name)
    return handle


def _descriptor(handle: int, flags: int = 0) -> int:
    """Return a descriptor in binary mode that owns the handle."""
    try:
        return msvcrt.open_osfhandle(handle, flags | os.O_NOINHERIT)
    except OSError:
        _close(handle)
        raise


def open_shared(path: str | Path, flags: int) -> int:
    """Like `os.open`, but with FILE_SHARE_DELETE, and its OSError has the Windows error code."""
    access = _GENERIC_WRITE if flags & os.O_WRONLY else _GENERIC_READ
    if flags & os.O_RDWR:
        access |= _GENERIC_WRITE
    disposition = _OPEN_EXISTING
    if flags & os.O_CREAT:
        disposition = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS
    fd = _descriptor(_open(path, access, _FILE_SHARE_ALL, disposition), flags & os.O_APPEND)
    if flags & os.O_TRUNC:
        try:
            set_end_of_file(fd, 0)
        except OSError:
            os.close(fd)
            raise
    return fd


def create_exclusive(path: Path) -> int:
    """Open a file that no other process can open, and that is deleted when it is closed.

    It is created if it does not exist. A link is not followed. Raises OSError.
    """
    flags = _FILE_FLAG_DELETE_ON_CLOSE | _FILE_FLAG_OPEN_REPARSE_POINT
    return _descriptor(_open(path, _GENERIC_READ, _FILE_SHARE_NONE, _OPEN_ALWAYS, flags))


def is_open(path: Path) -> bool:
    """Return whether any process has the file open under any of its names."""
    try:
        _close(_open(path, _GENERIC_READ, _FILE_SHARE_NONE, _OPEN_EXISTING))
    except OSError as error:
        return error.winerror == _ERROR_SHARING_VIOLATION
    return False


def flush_file(fd: int) -> None:
    """Like `os.fsync`, which reports every failure as EBADF. Raises OSError."""
    if not _flush(msvcrt.get_osfhandle(fd)):
        raise _last_error()


def flush_directory(path: Path) -> None:
    """Make a directory's entries durable, if its file system can. Raises OSError for I/O errors."""
    try:
        handle = _open(
            path, _FILE_ADD_FILE, _FILE_SHARE_ALL, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS
        )
    except OSError:
        return
    try:
        # No test can notice this flush without cutting the power of a real Windows.
        if not _flush(handle) and ctypes.get_last_error() in _DIRECTORY_FLUSH_ERRORS:
            raise _last_error()
    finally:
        _close(handle)


def lock_byte(fd: int, shared: bool, offset: int = _LOCKED_BYTE) -> bool:
    """Lock one byte of an open file, replacing its previous lock on that byte.

    Returns False if the file system does not support locks, and raises PermissionError on a
    conflict. `msvcrt` is not used, because it has only exclusive locks. The default byte is far
    beyond the data.
    """
    handle, region = msvcrt.get_osfhandle(fd), (0, 1, 0, _at(offset))
    _unlock(handle, *region)  # fails if there is no lock
    flags = _LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else _LOCKFILE_EXCLUSIVE_LOCK)
    if _lock(handle, flags, *region):
        return True
    if ctypes.get_last_error() in _NOT_SUPPORTED:
        return False
    raise _last_error()


# Sparse files


def _file_control(fd: int, control: int, given: Any = None, result: Any = None) -> tuple[int, int]:
    """Send a file system control code. Returns the error code and the size of the result."""
    sizes = [0 if buffer is None else ctypes.sizeof(buffer) for buffer in (given, result)]
    handle = msvcrt.get_osfhandle(fd)
    return _wait_for(_control, handle, control, given, sizes[0], result, sizes[1], at=_at(0))


def supports_sparse(fd: int) -> bool:
    """Return whether the file's volume supports sparse files."""
    return bool((_volume(fd)[1] or 0) & _FILE_SUPPORTS_SPARSE_FILES)


def set_sparse(fd: int) -> bool:
    """Mark the file as sparse. Returns False if that fails, as it does on FAT and exFAT."""
    return not _file_control(fd, _FSCTL_SET_SPARSE)[0]


def is_sparse(fd: int) -> bool:
    """Return whether the file is marked as sparse. Raises OSError."""
    return bool(os.fstat(fd).st_file_attributes & stat.FILE_ATTRIBUTE_SPARSE_FILE)


def punch_hole(fd: int, start_bytes: int, end_bytes: int) -> bool:
    """Zero a range and free its whole allocation units. Raises OSError.

    Returns False if the file is not sparse, or the caller must write the zeroes for another reason.
    """
    if not is_sparse(fd):
        return False
    code, _ = _file_control(fd, _FSCTL_SET_ZERO_DATA, (ctypes.c_int64 * 2)(start_bytes, end_bytes))
    if code and code not in _CANNOT_PUNCH:
        raise ctypes.WinError(code)
    return not code


def has_reliable_ranges(fd: int) -> bool:
    """Return whether the file is sparse, and what `allocated_ranges` skips reads as zeroes.

    Only a local NTFS volume is trusted to account for cached writes. The data of a deduplicated or
    tiered file is stored outside its allocated ranges.
    """
    with suppress(OSError):
        return (
            is_sparse(fd)
            and not os.fstat(fd).st_file_attributes & STORED_ELSEWHERE
            and local_file_system(fd) == "NTFS"
        )
    return False


def allocated_ranges(fd: int, start_bytes: int, end_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of the parts of a range that may contain data. Raises OSError."""
    found = (ctypes.c_int64 * 2 * _RANGES_PER_CALL)()  # FILE_ALLOCATED_RANGE_BUFFER
    while start_bytes < end_bytes:
        wanted = (ctypes.c_int64 * 2)(start_bytes, end_bytes - start_bytes)
        code, size_bytes = _file_control(fd, _FSCTL_QUERY_ALLOCATED_RANGES, wanted, found)
        if code not in (0, _ERROR_MORE_DATA, *_NOT_SUPPORTED):
            raise ctypes.WinError(code)
        for offset, length in found[: size_bytes // ctypes.sizeof(wanted)]:
            start, end = max(offset, start_bytes), min(offset + length, end_bytes)
            if start < end:
                yield start, end
                start_bytes = end
        if not code:
            return
        if start_bytes == wanted[0]:  # no progress, so assume that the rest is data
            yield start_bytes, end_bytes
            return


# Size, name and volume


def _volume(fd: int) -> tuple[str, int | None]:
    """Return the name and the flags of the file's file system, or ("", None) if that fails."""
    name, flags = ctypes.create_unicode_buffer(wintypes.MAX_PATH + 1), DWORD()
    if _volume_information(msvcrt.get_osfhandle(fd), None, 0, None, None, flags, name, len(name)):
        return name.value, flags.value
    return "", None


def local_file_system(fd: int) -> str:
    """Return the name of the file's file system, or "" if it is on a share or unknown."""
    with suppress(OSError):
        if not path_of(fd).startswith("\\\\?\\UNC\\"):
            return _volume(fd)[0]
    return ""


def local_file_system_of(directory: Path) -> str:
    """Like `local_file_system`, for a directory."""
    try:
        handle = _open(directory, 0, _FILE_SHARE_ALL, _OPEN_EXISTING, _FILE_FLAG_BACKUP_SEMANTICS)
        fd = _descriptor(handle)
    except OSError:
        return ""
    try:
        return local_file_system(fd)
    finally:
        os.close(fd)


def file_system_at(path: Path) -> str:
    """Return the name of the file system that has a path, or "" if it is unknown."""
    name = ctypes.create_unicode_buffer(wintypes.MAX_PATH + 1)
    root = Path(os.path.realpath(path)).anchor
    _volume_information_at(root, None, 0, None, None, None, name, len(name))
    return name.value


def has_acls(fd: int) -> bool:
    """Return whether the file's volume has access control lists, or True if that is unknown."""
    flags = _volume(fd)[1]
    return flags is None or bool(flags & _FILE_PERSISTENT_ACLS)


def set_end_of_file(fd: int, size_bytes: int) -> None:
    """Set the file's length. Unlike `os.ftruncate`, this writes no zeroes. Raises OSError."""
    if size_bytes >= (1 << 63):
        raise OverflowError(size_bytes)
    size = ctypes.c_int64(size_bytes)
    if not _set_information(
        msvcrt.get_osfhandle(fd), _FILE_END_OF_FILE_INFO, ctypes.byref(size), 8
    ):
        raise _last_error()


def path_of(fd: int) -> str:
    """Return the path of the open file. Raises OSError."""
    path = ctypes.create_unicode_buffer(_MAX_PATH_LENGTH)
    if not _final_path(msvcrt.get_osfhandle(fd), path, _MAX_PATH_LENGTH, 0):
        raise _last_error()
    return str(path.value)


def stored_bytes(path: str) -> int | None:
    """Return the space that a file occupies, without its holes, or None if that is unknown."""
    high = DWORD()
    ctypes.set_last_error(0)
    low: int = _stored_size(path, high)
    return None if low == 0xFFFF_FFFF and ctypes.get_last_error() else high.value << 32 | low


def change_time(fd: int) -> int:
    """Return when a file's data or attributes last changed, or 0 if that is not recorded (FAT)."""
    return _basic_information(fd)[3]


def attributes_of(fd: int) -> int:
    """Return the file's attributes, with fewer system calls than `os.fstat`. Raises OSError."""
    return _basic_information(fd)[4] & 0xFFFF_FFFF


def _basic_information(fd: int) -> list[int]:
    information = (ctypes.c_int64 * 5)()  # FILE_BASIC_INFO, whose information class is 0
    if not _get_information(msvcrt.get_osfhandle(fd), 0, information, ctypes.sizeof(information)):
        raise _last_error()
    return list(information)


# Reading and writing


class OverlappedFile:
    """A second handle for an open file, on which threads read and write concurrently.

    Windows serializes all calls on a synchronous handle, even those with an explicit offset. Both
    handles share the file's cache, so flushing the descriptor covers these writes. While this one
    is open, the file can be neither renamed nor deleted. Raises OSError.
    """

    def __init__(self, fd: int, *, writable: bool, flags: int = 0) -> None:
        access = _GENERIC_READ | (_GENERIC_WRITE if writable else 0)
        # A file that will be deleted when it is closed requires FILE_SHARE_DELETE.
        for sharing in (_FILE_SHARE_READ_WRITE, _FILE_SHARE_ALL):
            handle = _reopen(
                msvcrt.get_osfhandle(fd), access, sharing, _FILE_FLAG_OVERLAPPED | flags
            )
            if handle != _INVALID_HANDLE_VALUE:
                break
        else:
            raise _last_error()
        self._handle: int = handle
        self.fd = _descriptor(handle)  # for `os.fstat` and this module, but not for `os.read`

    def read(self, into: memoryview, offset_bytes: int) -> int:
        """Read up to `len(into)` bytes and return their number, which is 0 at the end of file."""
        memory = ctypes.byref(ctypes.c_char.from_buffer(into))
        return self._transfer(_read, memory, len(into), offset_bytes)

    def write(self, data: bytes | bytearray | memoryview, offset_bytes: int) -> int:
        """Write some of the buffer, and return the number of bytes."""
        if memoryview(data).readonly:
            return self._transfer(_write, bytes(data), len(data), offset_bytes)
        memory = ctypes.byref(ctypes.c_char.from_buffer(data))
        return self._transfer(_write, memory, len(data), offset_bytes)

    def _transfer(self, function: Any, memory: object, length_bytes: int, offset_bytes: int) -> int:
        length_bytes = min(length_bytes, _MAX_TRANSFER_BYTES)
        code, count = _wait_for(function, self._handle, memory, length_bytes, at=_at(offset_bytes))
        if code not in (0, _ERROR_HANDLE_EOF):
            raise ctypes.WinError(code)
        return count

    def close(self) -> None:
        """Close the handle. Idempotent."""
        fd, self.fd, self._handle = self.fd, -1, 0
        if fd >= 0:
            os.close(fd)

    def __del__(self) -> None:
        if hasattr(self, "fd"):
            self.close()


class UncachedFile(OverlappedFile):
    """A second handle for an open file that reads from the medium. Raises OSError."""

    def __init__(self, fd: int) -> None:
        super().__init__(fd, writable=False, flags=_FILE_FLAG_NO_BUFFERING)

    def read(self, into: memoryview, offset_bytes: int) -> int:
        skipped = offset_bytes % _SECTOR_BYTES
        sectors = -(-(skipped + len(into)) // _SECTOR_BYTES)
        aligned = memoryview(mmap.mmap(-1, sectors * _SECTOR_BYTES))
        data = aligned[skipped : super().read(aligned, offset_bytes - skipped)][: len(into)]
        into[: len(data)] = data
        return len(data)
