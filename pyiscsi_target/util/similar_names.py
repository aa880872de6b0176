"""Finds the file that a slightly wrong path means.

A server creates an empty disk where a file is missing. So a name that differs from that of an
existing file only in letter case, in blanks at its ends or in its Unicode form (macOS composes
umlauts in another way) is most likely a mistake, and the full disk is the other one.
"""

import os
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


class SimilarNames:
    """Lists each folder once, so that many missing files cost no more than one."""

    def __init__(self) -> None:
        self._folders: dict[Path, dict[str, list[str]]] = {}

    def of(self, path: Path) -> Iterator[Path]:
        """What exists with a name like that of `path`, which is missing. Blocking."""
        if os.path.lexists(path) or path == path.parent:  # a drive or a share that is away
            return
        for folder in [path.parent] if path.parent.is_dir() else self.of(path.parent):
            for name in self._names_in(folder).get(_folded(path.name), ()):
                if os.path.lexists(folder / name):
                    yield folder / name

    def _names_in(self, folder: Path) -> dict[str, list[str]]:
        if folder not in self._folders:
            names: dict[str, list[str]] = {}
            with suppress(OSError):  # not a folder, or not readable
                for name in os.listdir(folder):
                    names.setdefault(_folded(name), []).append(name)
            self._folders[folder] = names
        return self._folders[folder]


def _folded(name: str) -> str:
    return unicodedata.normalize("NFC", unicodedata.normalize("NFD", name).casefold()).strip()
