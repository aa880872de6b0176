"""Run the program as if this were Windows, with `python -m` and the usual arguments.

What Windows lacks is removed before the package is imported, and these things fail or change data
as they do there:

- A file that was opened without O_BINARY has its line endings translated.
- A file that is open in this process or its parent, such as the test, cannot be replaced. Unless it
  was opened with FILE_SHARE_DELETE, it cannot be renamed or deleted either.
- A read-only file can be neither replaced nor deleted.
- Holes can be punched only in a file that is marked as sparse.
- Directories cannot be opened.
- Writing to a closed pipe fails with EINVAL.
- A socket of the family -1 is an IP socket, even a raw one, as in an elevated console.
- A directory called `PROFILE` can be traversed but not examined, as by a service.
- The signal `SLEEP` closes the wake-up connections of all event loops.

Paths and other errors still behave as on Linux.
"""

import _socket
import asyncio
import asyncio.selector_events
import contextlib
import ctypes
import errno
import fcntl
import gc
import importlib
import io
import os
import re
import runpy
import selectors
import signal
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

from pyiscsi_target.windows.firewall_policy import Policy
from tests.support.servers import like_windows_security

O_BINARY = 1 << 30  # never passed to Linux
CTRL_BREAK = signal.SIGUSR1
SLEEP = signal.SIGUSR2
PROFILE = "profile"
_LAST_BYTE = 1 << 40  # Linux file systems have a lower maximum size
_SHARES_DELETE = os.O_NONBLOCK  # has no effect on a file, but other processes can see it
_ACCESS_DENIED, _SHARING_VIOLATION = 5, 32
_LIBC = ctypes.CDLL(None)
_SPARSE = "user.sparse"  # the extended attribute that stands for FILE_ATTRIBUTE_SPARSE_FILE

# These libraries detect the platform on import, so they are imported first.
_LIBRARIES = (
    "click", "construct", "crc32c", "ifaddr", "multiprocessing", "prometheus_client", "pydantic",
    "rich.console", "rich.progress", "rich.table", "tempfile", "tomlkit", "wsgiref.simple_server",
    "zoneinfo",
)  # fmt: skip
_NOT_IN_OS = re.compile(
    r"p(read|write)v?|RWF_.*|SEEK_(DATA|HOLE)|O_(?!RDONLY|WRONLY|RDWR|CREAT|EXCL|TRUNC|APPEND).*"
    r"|f?statvfs|fdatasync|memfd_create|MFD_.*|posix_.*|POSIX_.*|sysconf|major|minor|sched_.*"
    r"|get(e?[ug]id|loadavg|pgid|priority)|f?chown|fork|nice|killpg|mkfifo|mknod|uname|copy_file_range"
)


def install() -> None:
    for name in _LIBRARIES:
        importlib.import_module(name)
    asyncio.new_event_loop().close()  # the first loop detects the platform
    _restrict_files()
    _restrict_profiles()
    signal.signal(SLEEP, _close_wake_up_connections)
    sys.modules["os"] = _os()
    sys.modules["pyiscsi_target.windows.files"] = _windows()
    sys.modules["pyiscsi_target.windows.security"] = like_windows_security.security()
    sys.modules["pyiscsi_target.windows.services"] = like_windows_security.services()
    sys.modules["pyiscsi_target.windows.firewall"] = MagicMock(read_policy=lambda: Policy({}))
    sys.modules["pyiscsi_target.windows.memory"] = MagicMock(physical_bytes=lambda: 4 << 30)
    sys.modules["winreg"] = MagicMock(QueryValueEx=lambda key, name: ("machine GUID", 1))
    for name in ("fcntl", "resource", "pwd", "grp"):
        sys.modules[name] = None
    _restrict_sockets()
    for name in ("SIGHUP", "SIGKILL", "SIGUSR1", "SIGUSR2", "SIGALRM"):
        delattr(signal, name)
    _put(signal, "SIGBREAK", CTRL_BREAK)
    _restrict_processes()
    _put(ctypes, "CDLL", _Library)
    _put(io, "FileIO", _FileIO)
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(_FileIO(1, "w", closefd=False)))
    _put(sys, "platform", "win32")
    like_windows_security.add_drives()


def _put(owner: Any, name: str, value: object) -> None:
    setattr(owner, name, value)


class _Library(ctypes.CDLL):
    def __init__(self, name: str | None, *arguments: Any, **options: Any) -> None:
        if name is None:
            raise TypeError("LoadLibrary() argument 1 must be str, not None")
        super().__init__(name, *arguments, **options)


def _restrict_sockets() -> None:
    del asyncio.start_unix_server, socket.AF_NETLINK
    create = socket.socket.__init__

    def create_elevated(self, family=-1, type=-1, proto=-1, fileno=None):
        if (family, type) == (-1, socket.SOCK_RAW):  # a real one would need root
            type, proto = socket.SOCK_DGRAM, 0
        create(self, family, type, proto, fileno)

    _put(socket.socket, "__init__", create_elevated)
    _put(socket, "SO_EXCLUSIVEADDRUSE", socket.SO_KEEPALIVE)  # Linux refuses a second bind anyway

    def missing(_: object) -> None:
        raise AttributeError("sendmsg")

    _put(socket.socket, "sendmsg", property(missing))
    _put(asyncio.selector_events, "_HAS_SENDMSG", False)
    _put(selectors, "DefaultSelector", selectors.SelectSelector)
    _put(asyncio.SelectorEventLoop, "add_signal_handler", asyncio.BaseEventLoop.add_signal_handler)


def _close_wake_up_connections(*_: object) -> None:
    gc.unfreeze()
    for loop in gc.get_objects():
        if issubclass(type(loop), asyncio.SelectorEventLoop) and loop.is_running():
            loop._csock.shutdown(socket.SHUT_RDWR)


def _restrict_processes() -> None:
    """Make child processes behave as on Windows: they inherit no sockets, but can share one."""

    class Popen(subprocess.Popen[bytes]):
        def __init__(self, command: list[str], **options: Any) -> None:
            if "-m" in command:  # a program of ours, not git
                del options["creationflags"]
                module = command[command.index("-m") :]
                command = [command[0], "-m", __spec__.name, *module]
            super().__init__(command, **options)

        def kill(self) -> None:
            self.send_signal(9)

    def share(self: socket.socket, _pid: int) -> bytes:
        waiting = socket.socket(socket.AF_UNIX)
        waiting.bind("")  # Linux chooses a name
        waiting.listen()

        def give() -> None:
            with waiting, waiting.accept()[0] as taker:
                rights = (
                    socket.SOL_SOCKET,
                    socket.SCM_RIGHTS,
                    self.fileno().to_bytes(4, sys.byteorder),
                )
                _socket.socket.sendmsg(taker, [b"x"], [rights])  # `sendmsg` is missing in `socket`

        threading.Thread(target=give, daemon=True).start()
        return bytes(waiting.getsockname())

    def from_share(name: bytes) -> socket.socket:
        with socket.socket(socket.AF_UNIX) as giver:
            giver.connect(name)
            return socket.socket(fileno=socket.recv_fds(giver, 1, 1)[1][0])

    _put(subprocess, "Popen", Popen)
    _put(subprocess, "CREATE_NEW_PROCESS_GROUP", 0x200)
    _put(subprocess, "BELOW_NORMAL_PRIORITY_CLASS", 0x4000)
    _put(socket.socket, "share", share)
    _put(socket, "fromshare", from_share)


# Files

_unlink = os.unlink
_deleted_on_close: dict[int, Path] = {}


def _open_flags(path: Any) -> list[int]:
    """Return the flags of each descriptor that this process and its parent have for the file."""
    found = []
    for process in (Path("/proc/self"), Path(f"/proc/{os.getppid()}")):
        for link in process.glob("fd/*"):
            with contextlib.suppress(OSError):
                if os.path.samestat(link.stat(), os.lstat(path)) and link.is_file():
                    fields = (process / "fdinfo" / link.name).read_text().split()
                    found.append(int(fields[fields.index("flags:") + 1], 8))
    return found


def _windows_error(code: int, path: Any) -> OSError:
    error = PermissionError(errno.EACCES, "Permission denied", str(path))
    _put(error, "winerror", code)
    return error


def _require_renamable(path: Any) -> None:
    if any(not flags & _SHARES_DELETE for flags in _open_flags(path)):
        raise _windows_error(_SHARING_VIOLATION, path)


def _require_writable(path: Any) -> None:
    if os.path.lexists(path) and not os.lstat(path).st_mode & stat.S_IWUSR:
        raise _windows_error(_ACCESS_DENIED, path)


def _restrict_files() -> None:
    """Apply Windows' rules for open files. They also affect `pathlib`, which calls `os`."""
    unlink, replace, rename = os.unlink, os.replace, os.rename

    def unlink_closed(path: Any, **options: Any) -> None:
        _require_renamable(path)
        _require_writable(path)
        unlink(path, **options)

    def replace_closed(source: Any, target: Any) -> None:
        _require_renamable(source)
        _require_writable(target)
        if _open_flags(target):
            raise _windows_error(_ACCESS_DENIED, source)
        replace(source, target)

    def rename_closed(source: Any, target: Any) -> None:
        _require_renamable(source)
        if os.path.lexists(target):
            raise FileExistsError(errno.EEXIST, "File exists", str(source), None, str(target))
        rename(source, target)

    for name, call in (
        ("unlink", unlink_closed),
        ("remove", unlink_closed),
        ("replace", replace_closed),
        ("rename", rename_closed),
    ):
        _put(os, name, call)


def _restrict_profiles() -> None:
    def restricted(call):
        def examine(path=".", **options):
            if isinstance(path, str | Path) and os.path.basename(path) == PROFILE:
                raise _windows_error(_ACCESS_DENIED, path)
            return call(path, **options)

        return examine

    for name in ("stat", "lstat", "scandir", "listdir"):
        _put(os, name, restricted(getattr(os, name)))


def _os() -> ModuleType:
    """Return a Windows-like `os` for the package. The standard library keeps the real one."""
    windows = ModuleType("os")
    for name, value in vars(os).items():
        if not _NOT_IN_OS.fullmatch(name):
            _put(windows, name, value)
    text: set[int] = set()  # descriptors that translate line ends

    def open_file(path: Any, flags: int, mode: int = 0o777) -> int:
        if os.path.isdir(path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        fd = os.open(path, flags & ~O_BINARY, mode)
        (text.discard if flags & O_BINARY else text.add)(fd)
        return fd

    def dup(fd: int) -> int:
        copy = os.dup(fd)
        text.discard(copy)
        return copy

    def close(fd: int) -> None:
        text.discard(fd)
        if (path := _deleted_on_close.pop(fd, None)) is not None:
            _unlink(path)
        os.close(fd)

    def write(fd: int, data: Any) -> int:
        if fd not in text:
            return os.write(fd, data)
        os.write(fd, bytes(data).replace(b"\n", b"\r\n"))
        return len(data)

    def seek(fd: int, position: int, whence: int) -> int:
        return os.lseek(fd, min(position, _LAST_BYTE), whence)

    calls: dict[str, Callable[..., object]] = {
        "open": open_file, "dup": dup, "close": close, "write": write, "lseek": seek
    }  # fmt: skip
    for name, call in calls.items():
        _put(windows, name, call)
    _put(windows, "name", "nt")
    _put(windows, "O_BINARY", O_BINARY)
    return windows


def _windows() -> ModuleType:
    """Return a Linux implementation of the package's Win32 module."""
    module = ModuleType("windows")

    def lock_byte(fd: int, shared: bool, offset: int | None = None) -> bool:
        flags = (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB
        try:
            if offset is None:
                fcntl.flock(fd, flags)
            else:
                fcntl.lockf(fd, flags, 1, offset)
        except BlockingIOError as error:
            raise PermissionError(errno.EACCES, "Permission denied") from error
        return True

    functions = {
        "lock_byte": lock_byte,
        "open_shared": _open_shared,
        "create_exclusive": _create_exclusive,
        "is_open": lambda path: bool(_open_flags(path)),
        "take_c_runtime_error": lambda: 0,
        "flush_file": os.fsync,
        "flush_directory": lambda path: None,
        "OverlappedFile": _OverlappedFile,
        "UncachedFile": _OverlappedFile,
        "stored_bytes": lambda path: os.stat(path).st_blocks * 512,
        "supports_sparse": lambda fd: True,
        "set_sparse": lambda fd: os.setxattr(fd, _SPARSE, b"") is None,
        "is_sparse": _is_sparse,
        "has_reliable_ranges": _is_sparse,
        "punch_hole": _punch_hole,
        "allocated_ranges": _allocated_ranges,
        "change_time": lambda fd: os.fstat(fd).st_ctime_ns,
        "has_acls": lambda fd: True,
        "local_file_system": lambda fd: "NTFS",
        "local_file_system_of": lambda directory: "NTFS",
        "attributes_of": lambda fd: 0,
        "set_end_of_file": os.ftruncate,
        "path_of": lambda fd: os.readlink(f"/proc/self/fd/{fd}"),
    }
    vars(module).update(functions, STORED_ELSEWHERE=stat.FILE_ATTRIBUTE_REPARSE_POINT)
    return module


def _open_shared(path: Any, flags: int) -> int:
    if os.path.isdir(path):
        raise _windows_error(_ACCESS_DENIED, path)
    return os.open(path, flags & ~O_BINARY | _SHARES_DELETE, 0o666)


def _create_exclusive(path: Path) -> int:
    fd = os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not os.fstat(fd).st_nlink:  # its previous owner has just deleted it
            raise BlockingIOError
    except BlockingIOError:
        os.close(fd)
        raise _windows_error(_SHARING_VIOLATION, path) from None
    _deleted_on_close[fd] = path
    return fd


class _OverlappedFile:
    def __init__(self, fd: int, *, writable: bool = False) -> None:
        self.fd = os.open(f"/proc/self/fd/{fd}", os.O_RDWR if writable else os.O_RDONLY)
        self.read = lambda into, at: os.preadv(self.fd, [into], at)
        self.write = lambda data, at: os.pwrite(self.fd, data, at)

    def close(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)


def _is_sparse(fd: int) -> bool:
    return _SPARSE in os.listxattr(fd)


def _punch_hole(fd: int, start: int, end: int) -> bool:
    keep_size_and_punch = 3
    arguments = (fd, keep_size_and_punch, ctypes.c_int64(start), ctypes.c_int64(end - start))
    return _is_sparse(fd) and not _LIBC.fallocate(*arguments)


def _allocated_ranges(fd: int, start: int, end: int) -> Iterator[tuple[int, int]]:
    with contextlib.suppress(OSError):  # ENXIO: there is no more data
        while (first := os.lseek(fd, start, os.SEEK_DATA)) < end:
            start = os.lseek(fd, first, os.SEEK_HOLE)
            yield first, min(start, end)


class _FileIO(io.FileIO):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            raise OSError(errno.EINVAL, "Invalid argument") from None


if __name__ == "__main__":
    if sys.argv[1] == "-m":  # see `Popen` above
        import uvicorn  # noqa: F401 - it chooses its platform

        install()
        runpy.run_module(sys.argv[2], run_name="__main__")
    else:
        install()
        from pyiscsi_target.cli import main

        main(prog_name="pyiscsi-target")
