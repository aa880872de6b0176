"""Finds the children and snapshots that are in the same directory as an image."""

from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar

from ..formats import ImageFormat
from ..snapshot_names import image_stem
from .orphans import FileId, children_by_parent, identity

_T = TypeVar("_T")


class Neighbors:
    """Finds an image's children and snapshots in its directory, which is read only once.

    That keeps the time for opening many disks linear.

    All methods block and are thread-safe. A directory that hangs does not delay the others.
    """

    def __init__(self) -> None:
        self._locks: dict[Hashable, Lock] = {}
        self._results: dict[Hashable, Any] = {}

    def children(
        self, image: Path, image_format: ImageFormat, more: Iterable[Path] = ()
    ) -> list[Path]:
        """Return the images that have this file, unmodified, as their parent.

        `more` are other directories to search.
        """
        if image_format is ImageFormat.RAW or not image.is_file():
            return []
        found: set[Path] = set()
        for directory in {image.parent.resolve(), image.resolve().parent, *more}:
            index: dict[FileId, list[Path]] = self._once(
                children_by_parent, directory, image_format
            )
            found.update(index.get(identity(image), ()))
        return sorted(found)

    def named_like_snapshots(self, image: Path) -> list[Path]:
        """Return the files whose name is the image's stem, `@`, and any text without an `@`."""
        return self._once(_by_stem, image.parent).get(image.stem, [])

    def _once(self, read: Callable[..., _T], *arguments: Hashable) -> _T:
        key = read, *arguments
        with self._locks.setdefault(key, Lock()):
            if key not in self._results:
                self._results[key] = read(*arguments)
            result: _T = self._results[key]
            return result


def _by_stem(directory: Path) -> dict[str, list[Path]]:
    found: dict[str, list[Path]] = {}
    with suppress(OSError):
        for path in directory.iterdir():
            if stem := image_stem(path.name):
                found.setdefault(stem, []).append(path)
    return found
