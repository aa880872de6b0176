"""Which paths a Windows service may be given access to.

Write access to anything that Windows or an administrator runs would turn control of the service
into control of the machine. All functions may block.
"""

import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from ....util.permissions import is_on_share
from ....windows.sddl import Access
from ....windows.system_directories import SystemDirectories, has_programs


def why_unfit(path: Path, access: Access, *, is_named: bool) -> str | None:
    """Return why a resolved path must not be granted, such as "a whole drive", or None.

    A directory that merely contains programs, as is common in a lab, may be granted if the command
    names it (`is_named`).
    """
    if access == Access.CREATE:
        is_unfit = _system().is_unfit_root(path, _entries(path))
        return "the root of the system drive, or one that contains programs" if is_unfit else None
    if is_root(path):
        return "a whole drive"
    if _system().includes(path):
        return "a directory from which Windows or PowerShell may run programs"
    if access != Access.MODIFY:
        return None
    if path.is_file():
        around = Access.CREATE if is_root(path.parent) else access
        is_program = has_programs([path.name])
        return "a program" if is_program else why_unfit(path.parent, around, is_named=True)
    return None if is_named or not has_programs(_entries(path)) else "a directory of programs"


def _entries(directory: Path) -> list[str]:
    with suppress(OSError):  # it does not exist yet
        return os.listdir(directory)
    return []


@cache
def _system() -> SystemDirectories:
    libraries = (os.path.dirname(os.__file__), str(Path(__file__).parents[2]))
    programs = (sys.prefix, sys.base_prefix, os.path.dirname(sys.executable))
    return SystemDirectories.find(os.environ, resolved, libraries=libraries, programs=programs)


def resolved(path: Path | str) -> Path:
    r"""Resolve links, junctions, short names and the prefix `\\?\` of a drive letter."""
    text = os.path.realpath(path)
    return Path(text.removeprefix("\\\\?\\") if text[5:6] == ":" else text)


def is_root(path: Path) -> bool:
    return path == path.parent


def is_local(path: Path) -> bool:
    """Return whether a path is on a connected local drive, rather than a share or a device."""
    return not is_on_share(path) and not is_device(path) and os.path.isdir(path.anchor)


def is_device(path: Path) -> bool:
    return path.drive.startswith("\\\\.\\")
