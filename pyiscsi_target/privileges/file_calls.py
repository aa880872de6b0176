"""Makes the unprivileged command ask root to repeat the file calls that it is denied.

Backups, images and the standard library open files in hundreds of places, so this replaces the
functions of `os` that they all end up in. It is a convenience, not a defense: `root_files` decides
what is permitted, and a call that is not replaced here merely fails.
"""

import builtins
import errno
import io
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Self

from ..linux.walk import descriptor_path
from .channel import Declined, ask_root

_Call = Callable[..., Any]

# Errors with which root can fail where the service may succeed: on NFS with root_squash, or for a
# hard-linked file. The process then makes the call itself.
_NOT_FOR_ROOT = (errno.EACCES, errno.EPERM, errno.EMLINK)

_native_access, _native_scandir, _native_open = os.access, os.scandir, io.open
_native_listdir, _native_readlink = os.listdir, os.readlink


def forward_denied_calls(directory: str, *, asks_first: bool) -> None:
    """Make this process's file functions fall back to root. Relative paths start at `directory`.

    With `asks_first`, root is tried first. That is for paths that the service can write to, but
    whose new files must not belong to the service, as in /tmp.
    """
    os.getcwd = lambda: directory
    for name, by_root in _CALLS.items():
        if hasattr(os, name):  # Python on musl may lack the extended attribute functions
            setattr(os, name, partial(_call, getattr(os, name), by_root, asks_first))
    replacements: dict[str, _Call] = {"access": _access, "scandir": _scandir}
    vars(os).update(replacements)
    vars(builtins)["open"] = vars(io)["open"] = _open_stream


def _call(native: _Call, by_root: _Call, asks_first: bool, *arguments: Any, **options: Any) -> Any:
    if asks_first:
        try:
            return _ask(by_root, arguments, options)
        except Declined:
            pass
        except OSError as error:
            if error.errno not in _NOT_FOR_ROOT:
                raise
        return native(*arguments, **options)
    try:
        return native(*arguments, **options)
    except PermissionError:
        with suppress(Declined):
            return _ask(by_root, arguments, options)
        if by_root in (_stat, _lstat) and _is_in_private_working_directory(arguments[0]):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0]) from None
        raise


def _is_in_private_working_directory(path: Any) -> bool:
    """Return whether `path` is directly in a working directory that this user cannot search.

    If root declines to inspect such a path, it is reported as missing instead of denied, so that a
    command can still test whether an argument is a file.
    """
    return os.path.dirname(os.path.abspath(path)) == os.getcwd() and not _native_access(
        ".", os.X_OK
    )


def _ask(by_root: _Call, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    try:
        return by_root(*arguments, **options)
    except OSError as error:
        if arguments and not isinstance(arguments[0], int):
            error.filename = os.fspath(arguments[0])
        raise error from None


def _absolute(path: Any, dir_fd: int | None = None) -> str:
    if isinstance(path, int):
        return _native_readlink(descriptor_path(path))
    if not (text := os.fsdecode(path)):
        raise Declined
    return os.path.join(os.getcwd() if dir_fd is None else _absolute(dir_fd), text)


def _stat(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
    if isinstance(path, int):
        raise Declined
    return os.stat_result(*ask_root("stat", _absolute(path, dir_fd), follow_symlinks))


def _lstat(path: Any, *, dir_fd: int | None = None) -> os.stat_result:
    return _stat(path, dir_fd=dir_fd, follow_symlinks=False)


def _statvfs(path: Any) -> Any:
    return vars(os)["statvfs_result"](*ask_root("statvfs", _absolute(path)))


def _open(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
    return ask_root("open", _absolute(path, dir_fd), flags, mode)


def _listdir(path: Any = ".") -> list[str]:
    directory = _open(path, os.O_RDONLY | vars(os)["O_DIRECTORY"])
    try:
        return _native_listdir(directory)
    finally:
        os.close(directory)


def _truncate(path: Any, size_bytes: int) -> None:
    file = _open(path, os.O_WRONLY)
    try:
        os.ftruncate(file, size_bytes)
    finally:
        os.close(file)


def _utime(path: Any, times: object = None, *, ns: object = None, **_: Any) -> None:
    if times is not None:  # `times` is in seconds, but this program only uses `ns`
        raise Declined
    _on_path("utime", path, ns)


def _on_path(operation: str, path: Any, *arguments: Any, dir_fd: int | None = None) -> Any:
    return ask_root(operation, _absolute(path, dir_fd), *arguments)


def _on_two_paths(operation: str, source: Any, target: Any, **_: Any) -> None:
    ask_root(operation, _absolute(source), _absolute(target))


_CALLS: dict[str, _Call] = {
    "chmod": lambda path, mode, **_: _on_path("chmod", path, mode),
    "getxattr": lambda path, name, **_: bytes.fromhex(_on_path("getxattr", path, name)),
    "link": partial(_on_two_paths, "link"),
    "listdir": _listdir,
    "lstat": _lstat,
    "mkdir": lambda path, mode=0o777, **where: _on_path("mkdir", path, mode, **where),
    "open": _open,
    "readlink": partial(_on_path, "readlink"),
    "remove": partial(_on_path, "unlink"),
    "rename": partial(_on_two_paths, "rename"),
    "replace": partial(_on_two_paths, "rename"),
    "rmdir": partial(_on_path, "rmdir"),
    "setxattr": lambda path, name, value: _on_path("setxattr", path, name, value.hex()),
    "stat": _stat,
    "statvfs": _statvfs,
    "symlink": lambda content, path, *_: _on_path("symlink", path, os.fsdecode(content)),
    "truncate": _truncate,
    "unlink": partial(_on_path, "unlink"),
    "utime": _utime,
}


def _access(path: Any, mode: int, **options: Any) -> bool:
    if _native_access(path, mode, **options):
        return True
    with suppress(Declined, OSError):
        return bool(_on_path("access", path, mode))
    return False


def _open_stream(file: Any, *arguments: Any, **options: Any) -> Any:
    if options.get("opener") is None:
        options["opener"] = lambda path, flags: os.open(path, flags, 0o666)
    return _native_open(file, *arguments, **options)


def _scandir(path: Any = ".") -> Any:
    """Replace `os.scandir`, whose entries work only if this process may search the directory."""
    if isinstance(path, int):
        if _native_access(".", os.X_OK, dir_fd=path):
            return _native_scandir(path)
        return _Entries(_absolute(path), _native_listdir(path))
    if _native_access(path, os.R_OK | os.X_OK):
        return _native_scandir(path)
    return _Entries(os.fsdecode(path), os.listdir(path))


class _Entry:
    """A replacement for `os.DirEntry` whose `stat` can fall back to root."""

    def __init__(self, directory: str, name: str) -> None:
        self.name = name
        self.path = os.path.join(directory, name)

    def __fspath__(self) -> str:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._has_type(stat.S_IFDIR, follow_symlinks)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return self._has_type(stat.S_IFREG, follow_symlinks)

    def is_symlink(self) -> bool:
        return self._has_type(stat.S_IFLNK, False)

    def is_junction(self) -> bool:
        return False

    def _has_type(self, kind: int, follows: bool) -> bool:
        try:
            return stat.S_IFMT(self.stat(follow_symlinks=follows).st_mode) == kind
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EACCES):
                raise
            return False


class _Entries(Iterator[_Entry]):
    """A replacement for the iterator that `os.scandir` returns."""

    def __init__(self, directory: str, names: list[str]) -> None:
        self._entries = (_Entry(directory, name) for name in names)

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries.close()
