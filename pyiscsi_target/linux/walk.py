"""How root opens a path that a service may tamper with, and hands a file to another user.

A path is opened one component at a time, each relative to the descriptor of the one before, so
nothing can be swapped between a check and its use. All functions block and raise OSError.
"""

import errno
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from .accounts import Account

_MAX_LINKS = 40  # as in Linux


class UntrustedLink(OSError):
    """A path leads through a symbolic or hard link that another user may have planted."""


@dataclass(frozen=True, slots=True)
class Reached:
    """The result of `walk`: the last component of a path that exists."""

    descriptor: int
    """The component, opened with O_PATH."""
    path: Path
    """The component's absolute path, with all links resolved."""
    missing: tuple[str, ...]
    """The remaining components of the path, which do not exist."""
    is_replaceable: bool
    """Whether the account could have swapped this component, or a directory above it."""
    trail: frozenset[Path]
    """Every directory and link that the walk has passed, including this component."""


def descriptor_path(descriptor: int) -> str:
    """Return a path to an open file, for the calls that reject a descriptor with O_PATH."""
    return f"/proc/self/fd/{descriptor}"


@contextmanager
def walk(
    path: Path, account: Account, on_step: Callable[[int, int], None] | None = None
) -> Iterator[Reached]:
    """Open as much of a path as exists. Raises UntrustedLink for a link that `account` controls.

    For each component, `on_step` receives the descriptors of its directory and of the component.
    """
    assert sys.platform == "linux"  # for mypy
    remaining = _components(path.absolute())
    current = Path("/")
    is_replaceable = False
    links = 0
    trail = {current}
    with ExitStack() as stack:
        directory = os.open(current, os.O_PATH)
        stack.callback(os.close, directory)
        while remaining:
            name = remaining[0]
            try:
                entry = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
            except FileNotFoundError:
                break
            stack.callback(os.close, entry)
            del remaining[0]
            trail.add(Path(os.path.normpath(current / name)))
            if name != "/":
                is_replaceable = is_replaceable or may_replace(account, directory, entry)
                if on_step is not None:
                    on_step(directory, entry)
            if not stat.S_ISLNK(os.fstat(entry).st_mode):
                directory = entry
                current = Path(os.path.normpath(current / name))
                continue
            if is_replaceable:
                why = f'{current / name} is a link that user "{account.name}" can change'
                raise UntrustedLink(errno.ELOOP, why, str(path))
            links += 1
            if links > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
            remaining[:0] = _components(Path(os.readlink("", dir_fd=entry)))
        if ".." in remaining:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        yield Reached(directory, current, tuple(remaining), is_replaceable, frozenset(trail))


def _components(path: Path) -> list[str]:
    return ["/" if part == "//" else part for part in path.parts]


def may_replace(account: Account, directory: int, entry: int) -> bool:
    """Return whether the account could have planted `entry` in `directory` (both descriptors)."""
    if not account.may_write(directory):
        return False
    outer, inner = os.fstat(directory), os.fstat(entry)
    if not outer.st_mode & stat.S_ISVTX:
        return True
    return account.user in (outer.st_uid, inner.st_uid) or _is_hard_linked(entry)


def belongs_to(path: Path, account: Account, *, with_neighbors: bool = False) -> bool:
    """Return whether the account can change the file at `path`, or swap it for another.

    Access that every user has, as in /tmp, does not count. With `with_neighbors`, it is enough that
    the account can add files next to the path, or inside it.
    """
    is_controlled = False
    is_shared = False

    def on_step(directory: int, entry: int) -> None:
        nonlocal is_controlled, is_shared
        is_shared = account.was_given(directory)
        is_own = os.fstat(entry).st_uid == account.user
        if is_own or (is_shared and may_replace(account, directory, entry)):
            is_controlled = True

    with suppress(OSError), walk(path, account, on_step) as reached:
        mode = os.fstat(reached.descriptor).st_mode
        if stat.S_ISDIR(mode):
            is_shared = account.was_given(reached.descriptor)
        elif stat.S_ISREG(mode) and account.was_given(reached.descriptor):
            return True
    return is_controlled or (is_shared and with_neighbors)


@contextmanager
def opened(
    path: Path, account: Account, on_create: Callable[[int, Path], None] | None = None
) -> Iterator[int]:
    """Yield a descriptor with O_PATH for a path that `account` cannot have redirected.

    With `on_create`, missing directories are created, the last component included. `on_create` is
    called with the descriptor and the path of each.
    """
    assert sys.platform == "linux"  # for mypy
    with walk(path, account) as reached, ExitStack() as stack:
        descriptor, current = reached.descriptor, reached.path
        for name in reached.missing:
            if on_create is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            os.mkdir(name, dir_fd=descriptor)
            flags = os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY
            descriptor = os.open(name, flags, dir_fd=descriptor)
            stack.callback(os.close, descriptor)
            current /= name
            on_create(descriptor, current)
        if reached.is_replaceable:
            require_one_name(descriptor)
        yield descriptor


def _is_hard_linked(descriptor: int) -> bool:
    status = os.fstat(descriptor)
    if stat.S_ISDIR(status.st_mode):
        return False
    # An attacker could remove a planted hard link after it was opened here. The link count is then
    # 1 again, but /proc shows the descriptor's path as deleted.
    return status.st_nlink != 1 or _name_of(descriptor).endswith(" (deleted)")


def _name_of(descriptor: int) -> str:
    try:
        return os.readlink(descriptor_path(descriptor))
    except FileNotFoundError:  # no /proc
        return ""


def require_one_name(descriptor: int) -> None:
    """Raise UntrustedLink if an open file may have other hard links."""
    if _is_hard_linked(descriptor):
        raise UntrustedLink(errno.EMLINK, "the file has other hard links", _name_of(descriptor))


def hand_over(descriptor: int, user: int, group: int) -> None:
    """Change the owner of an open file or directory. An ID of -1 stays unchanged.

    This is the only function that changes an owner. Call it only for what this command has created
    or its user has named. Raises UntrustedLink for a file with hard links.
    """
    assert sys.platform != "win32"  # for mypy
    require_one_name(descriptor)
    try:
        os.fchown(descriptor, user, group)
    except OSError as error:
        if error.errno != errno.EBADF:
            raise
        # `fchown` rejects a descriptor that was opened with O_PATH.
        os.chown(descriptor_path(descriptor), user, group)
