"""Reads Linux's table of mounted file systems, and other tables with the same escaping."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_ESCAPE = re.compile(rb"\\([0-3][0-7]{2})")
_FIELD = re.compile(rb"[^ \t]+")
_OPTIONAL_FIELDS_START = 6


class MountEntry(NamedTuple):
    """A line of /proc/self/mountinfo (proc_pid_mountinfo(5))."""

    mount_id: int
    device_number: str  # "major:minor"
    root: str  # the directory of the file system that is mounted, which is "/" unless it is bound
    point: str
    options: str
    fs_type: str
    source: str


def mount_table(root: Path = Path("/")) -> list[MountEntry]:
    """Return the mounts of this process, or none if there is no /proc below `root`. Blocking.

    A later entry hides an earlier one with the same mount point.
    """
    found = []
    for fields in table_rows(root / "proc/self/mountinfo"):
        mount_id, _, device_number, mounted_root, point, options, *_ = fields
        fs_type, *source, _ = fields[fields.index("-", _OPTIONAL_FIELDS_START) + 1 :]
        name = source[0] if source else ""
        found.append(
            MountEntry(int(mount_id), device_number, mounted_root, point, options, fs_type, name)
        )
    return found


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
