"""Reads Linux's table of mounted file systems, fstab, and other tables with the same escaping."""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

FSTAB = Path("/etc/fstab")

_ESCAPE = re.compile(rb"\\([0-3][0-7]{2})")
_FIELD = re.compile(rb"[^ \t]+")
_OPTIONAL_FIELDS_START = 6


class MountEntry(NamedTuple):
    """A line of /proc/self/mountinfo (proc_pid_mountinfo(5))."""

    mount_id: int
    device_number: str  # "major:minor"
    # The directory of the file system that is mounted. It is "/", except for a bind mount.
    root: str
    point: str
    options: str
    fs_type: str
    source: str
    fs_options: str = ""  # the file system's options, which all of its mounts share


def mount_table(root: Path = Path("/")) -> list[MountEntry]:
    """Return the mounts of this process, or none if there is no /proc below `root`. Blocking.

    A later entry hides an earlier one with the same mount point.
    """
    found = []
    for fields in table_rows(root / "proc/self/mountinfo"):
        mount_id, _, device_number, mounted_root, point, options, *_ = fields
        fs_type, *source, fs_options = fields[fields.index("-", _OPTIONAL_FIELDS_START) + 1 :]
        name = source[0] if source else ""
        mount = (int(mount_id), device_number, mounted_root, point, options)
        found.append(MountEntry(*mount, fs_type, name, fs_options))
    return found


def mount_at(path: Path) -> MountEntry | None:
    """Return the mount that contains a path, which need not exist. Blocking."""
    real = Path(os.path.realpath(path))
    around = [entry for entry in reversed(mount_table()) if real.is_relative_to(entry.point)]
    return max(around, key=lambda entry: len(entry.point), default=None)


class FstabEntry(NamedTuple):
    """A line of /etc/fstab (fstab(5))."""

    source: str
    point: Path
    fs_type: str
    options: list[str]


def fstab() -> Iterator[FstabEntry]:
    """Yield the file systems in /etc/fstab. Blocking."""
    for fields in table_rows(FSTAB):
        if len(fields) >= 3 and not fields[0].startswith("#") and fields[1].startswith("/"):
            options = fields[3].split(",") if fields[3:] else []
            yield FstabEntry(fields[0], Path(fields[1]), fields[2], options)


def missing_mount(path: Path) -> str | None:
    """Return a mount point that /etc/fstab lists above `path`, if nothing is mounted there.

    A file that is created there lands on the wrong drive, and the next mount hides it. Blocking.
    """
    real = Path(os.path.realpath(path))
    points = [entry.point for entry in fstab() if real.is_relative_to(entry.point)]
    points = [point for point in points if not os.path.ismount(point)]
    mounted = mount_at(real) if points else None  # `ismount` misses a bind mount on the same drive
    for point in points:
        if mounted is None or Path(mounted.point) in point.parents:
            return str(point)
    return None


def why_unmounted(path: Path) -> str | None:
    """Return advice if a path is below an unmounted /etc/fstab entry, or else None. Blocking."""
    if (point := missing_mount(path)) is None:
        return None
    command = shlex.join(["sudo", "mount", point])
    return f"nothing is mounted at {point}, which /etc/fstab lists; to mount it, run: {command}"


def table_rows(file: Path) -> Iterator[list[str]]:
    r"""Yield the fields of each line of a file such as fstab, which escapes a space as `\040`.

    A file that cannot be read has no rows. Blocking.
    """
    try:
        content = file.read_bytes()
    except OSError:
        return
    for line in content.split(b"\n"):  # other line separators are valid in a path
        if fields := _FIELD.findall(line):
            yield [os.fsdecode(_ESCAPE.sub(_unescape, field)) for field in fields]


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape[1], 8)])
