"""The file calls that root repeats for the unprivileged command, within its scopes.

Each path is walked first, and the scopes are checked against where it really leads. The call then
uses the descriptors of that walk. A call for a path outside the scopes is declined, without
revealing the error that it would have caused.
"""

import errno
import os
import stat
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from ..linux.accounts import Account
from ..linux.walk import descriptor_path, hand_over, may_replace, require_one_name, walk
from .channel import Declined, Descriptor, Operations
from .scopes import Scope, Use, resolve

_PERMISSION_BITS = 0o777  # without setuid and setgid
_Permits = Callable[[Scope, Path], bool]


@dataclass(frozen=True, slots=True)
class _Entry:
    """A name in an open directory. No file with that name needs to exist."""

    directory: int
    path: Path
    scope: Scope
    # Whether the service's account could have swapped this directory or an ancestor.
    is_replaceable: bool

    @property
    def name(self) -> str:
        return self.path.name or "."


class RootFiles:
    """The file operations that root performs for the child, each like its function in `os`.

    All paths are absolute. `temporary_prefix` starts the names of the files that are written before
    they get their real name, or that probe a file system. `pipes` has the descriptors of arguments
    like /dev/fd/63.
    """

    def __init__(
        self,
        account: Account,
        scopes: Sequence[Scope],
        temporary_prefix: str,
        pipes: Mapping[str, int],
    ) -> None:
        self._account = account
        self._scopes = scopes
        self._temporary_prefix = temporary_prefix
        self._pipes = pipes
        # Descriptors of the files that this command has hard-linked, whose extra link is therefore
        # trusted.
        self._linked: list[int] = []

    def operations(self) -> Operations:
        return {
            "access": self.access,
            "chmod": self.chmod,
            "getxattr": self.getxattr,
            "link": self.link,
            "mkdir": self.mkdir,
            "open": self.open,
            "readlink": self.readlink,
            "rename": self.rename,
            "rmdir": self.rmdir,
            "setxattr": self.setxattr,
            "stat": self.stat,
            "statvfs": self.statvfs,
            "symlink": self.symlink,
            "unlink": self.unlink,
            "utime": self.utime,
        }

    # What the scopes permit

    def _may_read(self, scope: Scope, path: Path) -> bool:
        return scope.includes(path) or scope.leads_through(path) or self._is_temporary(scope, path)

    def _may_inspect(self, scope: Scope, path: Path) -> bool:
        return self._may_read(scope, path) or path in scope.trail or path.parent == scope.directory

    def _may_write(self, scope: Scope, path: Path) -> bool:
        if Use.WRITE not in scope.use:
            return False
        return scope.includes(path) or self._is_temporary(scope, path)

    def _may_create_directory(self, scope: Scope, path: Path) -> bool:
        is_new = Use.WRITE in scope.use and scope.leads_through(path) and path != scope.base
        return is_new or self._may_write(scope, path)

    def _may_probe(self, scope: Scope, path: Path) -> bool:
        return Use.WRITE in scope.use and self._may_read(scope, path)

    def _is_temporary(self, scope: Scope, path: Path) -> bool:
        for ancestor in (path, *path.parents):
            if ancestor.name.startswith(self._temporary_prefix):
                return Use.WRITE in scope.use and scope.leads_through(ancestor.parent)
        return False

    # Reaching a path

    @contextmanager
    def _entry(self, text: str, permits: _Permits, *, follows: bool = False) -> Iterator[_Entry]:
        """Open a path's directory and yield its entry. Raises Declined unless a scope `permits` it.

        With `follows`, a link in the last component is resolved too.
        """
        path = Path(text)
        if path.is_relative_to("/proc"):  # the child's descriptors are not those of this process
            raise Declined
        with ExitStack() as stack:
            try:
                if follows or path.name == "..":
                    path = resolve(path, self._account)
                reached = stack.enter_context(walk(path.parent, self._account))
            except OSError:
                raise Declined from None
            path = reached.path.joinpath(*reached.missing, path.name)
            scope = next((scope for scope in self._scopes if permits(scope, path)), None)
            if scope is None:
                raise Declined
            if reached.missing:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            yield _Entry(reached.descriptor, path, scope, reached.is_replaceable)

    @contextmanager
    def _existing(self, entry: _Entry) -> Iterator[str]:
        """Open an existing entry, and yield a /proc path to it, which cannot be redirected.

        Raises Declined for a special file, except a block device that an argument names. If the
        service could have planted the entry, devices and hard-linked files are rejected too.
        """
        assert sys.platform == "linux"  # for mypy
        with ExitStack() as stack:
            file = os.open(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=entry.directory)
            stack.callback(os.close, file)
            mode = os.fstat(file).st_mode
            is_suspect = entry.is_replaceable or may_replace(self._account, entry.directory, file)
            is_named_device = stat.S_ISBLK(mode) and entry.path == entry.scope.path
            if not (
                stat.S_ISREG(mode) or stat.S_ISDIR(mode) or (is_named_device and not is_suspect)
            ):
                raise Declined
            if is_suspect and not any(os.path.sameopenfile(file, own) for own in self._linked):
                require_one_name(file)
            yield descriptor_path(file)

    @contextmanager
    def _file(self, text: str, permits: _Permits) -> Iterator[str]:
        with self._entry(text, permits, follows=True) as entry, self._existing(entry) as file:
            yield file

    def _give_away(self, descriptor: int, entry: _Entry) -> None:
        """Give a new entry to the service if its scope says so, else to its directory's owner."""
        is_directory_of_scope = entry.scope.leads_through(entry.path)
        gift = Use.GIVE_DIRECTORY if is_directory_of_scope else Use.GIVE_FILES
        directory = os.fstat(entry.directory)
        with suppress(OSError):  # a file system without owners
            if gift in entry.scope.use:
                hand_over(descriptor, self._account.user, self._account.group)
            elif directory.st_uid != 0:
                hand_over(descriptor, directory.st_uid, directory.st_gid)

    # Inspecting

    def stat(self, path: str, follows: bool) -> object:
        if path in self._pipes:
            return os.fstat(self._pipes[path]).__reduce__()[1]
        with self._entry(path, self._may_inspect, follows=follows) as entry:
            status = os.stat(entry.name, dir_fd=entry.directory, follow_symlinks=False)
            return status.__reduce__()[1]

    def statvfs(self, path: str) -> object:
        with self._file(path, self._may_inspect) as file:
            return os.statvfs(file).__reduce__()[1]

    def readlink(self, path: str) -> str:
        with self._entry(path, self._may_inspect) as entry:
            return os.readlink(entry.name, dir_fd=entry.directory)

    def access(self, path: str, mode: int) -> bool:
        if path in self._pipes:
            return True
        with self._file(path, self._may_probe if mode & os.W_OK else self._may_read) as file:
            return os.access(file, mode)

    def getxattr(self, path: str, name: str) -> str:
        assert sys.platform == "linux"  # for mypy
        with self._file(path, self._may_read) as file:
            return os.getxattr(file, _user_attribute(name)).hex()

    # Opening

    def open(self, path: str, flags: int, mode: int) -> Descriptor:
        assert sys.platform == "linux"  # for mypy
        if path in self._pipes:
            return Descriptor(os.dup(self._pipes[path]))
        flags &= ~(os.O_PATH | os.O_NOFOLLOW)
        # Add O_EXCL, so that the unnamed file can never be linked into a directory.
        if (flags & os.O_TMPFILE) == os.O_TMPFILE:
            with self._file(path, self._may_probe) as directory:
                return Descriptor(os.open(directory, flags | os.O_EXCL, mode & _PERMISSION_BITS))
        writes = (flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC)) != os.O_RDONLY
        is_exclusive = bool(flags & os.O_CREAT and flags & os.O_EXCL)
        permits = self._may_write if writes else self._may_read
        with self._entry(path, permits, follows=not is_exclusive) as entry:
            if flags & os.O_CREAT:
                try:
                    return self._create(entry, flags, mode)
                except FileExistsError:
                    if is_exclusive:
                        raise
            with self._existing(entry) as file:
                return Descriptor(os.open(file, flags & ~os.O_CREAT))

    def _create(self, entry: _Entry, flags: int, mode: int) -> Descriptor:
        mode &= _PERMISSION_BITS
        file = os.open(entry.name, flags | os.O_EXCL, mode, dir_fd=entry.directory)
        self._give_away(file, entry)
        return Descriptor(file)

    # Changing a file

    def chmod(self, path: str, mode: int) -> None:
        with self._file(path, self._may_write) as file:
            os.chmod(file, mode & _PERMISSION_BITS)

    def utime(self, path: str, times_ns: list[int] | None) -> None:
        with self._file(path, self._may_write) as file:
            if times_ns is None:
                os.utime(file)
            else:
                os.utime(file, ns=(times_ns[0], times_ns[1]))

    def setxattr(self, path: str, name: str, value: str) -> None:
        assert sys.platform == "linux"  # for mypy
        with self._file(path, self._may_write) as file:
            os.setxattr(file, _user_attribute(name), bytes.fromhex(value))

    # Changing a directory

    def mkdir(self, path: str, mode: int) -> None:
        with self._entry(path, self._may_create_directory) as entry:
            os.mkdir(entry.name, mode & _PERMISSION_BITS, dir_fd=entry.directory)
            flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
            directory = os.open(entry.name, flags, dir_fd=entry.directory)
            try:
                # A directory that is not empty is not the new one: it was swapped in by a rename.
                if not os.listdir(directory):
                    self._give_away(directory, entry)
            finally:
                os.close(directory)

    def rmdir(self, path: str) -> None:
        with self._entry(path, self._may_create_directory) as entry:
            os.rmdir(entry.name, dir_fd=entry.directory)

    def unlink(self, path: str) -> None:
        with self._entry(path, self._may_write) as entry:
            os.unlink(entry.name, dir_fd=entry.directory)

    def rename(self, source: str, target: str) -> None:
        with (
            self._entry(source, self._may_write) as old,
            self._entry(target, self._may_write) as new,
        ):
            os.rename(old.name, new.name, src_dir_fd=old.directory, dst_dir_fd=new.directory)

    def link(self, source: str, target: str) -> None:
        assert sys.platform == "linux"  # for mypy
        with (
            self._entry(source, self._may_write) as old,
            self._entry(target, self._may_write) as new,
            self._existing(old) as file,
        ):
            os.link(file, new.name, dst_dir_fd=new.directory, follow_symlinks=True)
            self._linked.append(os.open(file, os.O_PATH))

    def symlink(self, path: str, content: str) -> None:
        """Create a symbolic link to another entry of the scope in the same directory.

        Other targets are declined, because the link belongs to root, so later commands follow it.
        """
        with self._entry(path, self._may_write) as entry:
            if "/" in content or not entry.scope.includes(entry.path.with_name(content)):
                raise Declined
            os.symlink(content, entry.name, dir_fd=entry.directory)


def _user_attribute(name: str) -> str:
    """Return an extended attribute's name, or raise Declined unless it starts with `user.`.

    This excludes ACLs, capabilities and security labels.
    """
    if not name.startswith("user."):
        raise Declined
    return name
