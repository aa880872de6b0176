"""Edits the machine's PATH, leaving all other entries exactly as they are written."""

import os
from collections.abc import Callable
from pathlib import Path, PureWindowsPath

from .program import LAUNCHER

Expand = Callable[[str], str]


def with_directory(value: str, directory: Path, expand: Expand) -> str:
    """Return PATH with `directory`, ahead of any other copy of this program."""
    entries = value.split(";") if value else []
    for index, entry in enumerate(entries):
        if _is(entry, directory, expand):
            return value
        if entry and os.path.isfile(Path(_expanded(entry, expand), LAUNCHER)):
            rest = [
                later_entry
                for later_entry in entries[index:]
                if not _is(later_entry, directory, expand)
            ]
            return ";".join([*entries[:index], str(directory), *rest])
    return f"{value}{directory};" if value.endswith(";") else ";".join([*entries, str(directory)])


def without_directory(value: str, directory: Path, expand: Expand) -> str:
    return ";".join(entry for entry in value.split(";") if not _is(entry, directory, expand))


def _is(entry: str, directory: Path, expand: Expand) -> bool:
    return PureWindowsPath(_expanded(entry, expand)) == PureWindowsPath(directory)


def _expanded(entry: str, expand: Expand) -> str:
    return expand(entry).strip().strip('"')
