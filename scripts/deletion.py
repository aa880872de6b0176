"""Recursive deletion that never follows a link or crosses a mount point.

`shutil.rmtree` and `tempfile.TemporaryDirectory` also empty whatever is mounted in the directory.
Shell scripts run `python -m scripts.deletion PATH...`.
"""

import errno
import os
import re
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_MOUNT_POINT_FIELD = 4  # proc_pid_mountinfo(5)
_OCTAL_ESCAPE = re.compile(rb"\\([0-7]{3})")


def mount_points_in(directory: Path) -> list[Path]:
    """Return the mount points at and below a directory, the deepest first.

    Unlike a comparison of device numbers, this finds bind mounts of the same file system.
    """
    if sys.platform != "linux":  # nothing is mounted there, and Windows' mounted folders are links
        return []
    prefix = os.fsencode(directory.resolve()).rstrip(b"/") + b"/"
    found = []
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        escaped = line.split(b" ")[_MOUNT_POINT_FIELD]
        path = _OCTAL_ESCAPE.sub(lambda match: bytes([int(match[1], 8)]), escaped)
        if (path + b"/").startswith(prefix):
            found.append(Path(os.fsdecode(path)))
    return sorted(found, reverse=True)


def delete_tree(path: Path, *, ignore_errors: bool = False) -> None:
    """Delete a directory, a file or a link, if it exists.

    If it contains a mount point, this deletes nothing and raises OSError, despite `ignore_errors`.
    """
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    if mount_points := mount_points_in(path):
        message = f"{path} was not deleted, because {mount_points[0]} is mounted. Unmount it first."
        raise OSError(errno.EBUSY, message)
    try:
        shutil.rmtree(path, ignore_errors=ignore_errors)
    except PermissionError:  # an unpacked archive can have read-only directories
        _make_directories_writable(path)
        shutil.rmtree(path)


def _make_directories_writable(directory: Path) -> None:
    directory.chmod(stat.S_IRWXU)
    for entry in directory.iterdir():
        if entry.is_dir() and not entry.is_symlink():
            _make_directories_writable(entry)


@contextmanager
def temporary_directory(
    *, prefix: str | None = None, dir: Path | str | None = None
) -> Iterator[str]:
    """Like `tempfile.TemporaryDirectory`, but keep the directory if it contains a mount point."""
    name = tempfile.mkdtemp(prefix=prefix, dir=dir)
    try:
        yield name
    finally:
        delete_tree(Path(name))


if __name__ == "__main__":
    try:
        for argument in sys.argv[1:]:
            if not argument:  # an unset variable, which `Path` would take for the current directory
                sys.exit("An argument is empty. Specify the path to delete.")
            delete_tree(Path(argument))
    except OSError as error:
        sys.exit(str(error))
