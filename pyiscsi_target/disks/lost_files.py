"""Finds the open files of a served disk that could not be opened again.

A served disk is its image and its open parents. A file is *lost* if it was moved, replaced or
deleted, or if its drive was disconnected. The open file may then be the only copy of its data.

A parent does not change, so a copy of it, such as a sync tool makes, is as good as the open file.
It must have the same length, and pass the child's linkage check.

All functions block.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, pairwise
from pathlib import Path

from ..storage.base import BackingStore, StorageError
from ..storage.blocks.chain import Chain
from ..storage.file.engine import FileIo
from ..storage.filters import FilterStore
from ..storage.images.orphans import unlocked
from ..storage.kept_layers import Layer, image_chain
from ..storage.overlay import OverlayStore
from ..storage.raw import RawStore
from ..storage.vhd.disk import VhdDisk
from ..storage.vhd.layout import read_origin
from ..storage.vhd.open import fits_parent
from ..storage.vhdx.disk import VhdxDisk
from ..storage.vhdx.header import read_headers
from ..storage.vhdx.replay import OverlaidFile

FileId = tuple[int, int]


@dataclass(frozen=True, slots=True)
class LostFile:
    """An open file of a disk that is no longer at its path."""

    path: Path  # where the disk needs it, with links resolved
    descriptor: int
    inode: int
    is_parent: bool
    moved_to: Path | None  # its current name, which only Linux reveals; `path` if overwritten
    spare_path: Path | None  # if another file is at its path, an unused name for that one
    is_disconnected: bool  # its file system or device has gone
    has_directory: bool

    @property
    def is_replaced(self) -> bool:
        return self.spare_path is not None

    def __str__(self) -> str:
        return f"{self.path} was moved, replaced or deleted"


def lost_image(store: BackingStore, path: Path, opened: FileId | None) -> LostFile:
    """Describe the image behind a store, which was `opened` at a path that no longer has it."""
    while isinstance(store, FilterStore):
        store = store.inner
    if isinstance(store, OverlayStore):  # its own file only has the changes that are discarded
        assert store.parent is not None
        store = store.parent
    assert isinstance(store, RawStore | Layer)
    return _describe(path, _file_of(store).fd, opened, is_parent=False)


def parent_statuses(store: BackingStore) -> dict[str, os.stat_result]:
    """Return the status of each parent, by its name. Raises OSError."""
    files = (_file_of(parent) for _, parent in pairwise(image_chain(store)))
    return {file.name: os.fstat(file.fd) for file in files}


def lost_parents(
    store: BackingStore, statuses: Mapping[str, os.stat_result], configured: Path | None
) -> Iterator[LostFile]:
    """Yield the lost parents, nearest first, given their `statuses` when the store was opened.

    If a parent is `configured` with `differencing_of`, the disk opens only while that path exists.
    """
    for child, parent in pairwise(image_chain(store)):
        file = _file_of(parent)
        path, opened = Path(file.name), statuses.get(file.name)
        if opened is None:  # the disk has just been reopened with other files
            return
        with suppress(OSError):
            now = path.stat()
            is_untouched = now.st_mtime_ns == opened.st_mtime_ns or not file.read_only
            if is_untouched and os.path.samestat(now, opened):
                continue
        lost = _describe(path, file.fd, _id_of(opened), is_parent=True)
        may_move = configured is None or os.path.exists(configured)
        if lost.is_disconnected or not _finds_parent(child, file, may_move=may_move):
            yield lost


def _finds_parent(child: Layer, parent: FileIo, *, may_move: bool) -> bool:
    """Return whether the child would accept the file that it finds now in place of `parent`."""
    assert isinstance(child, VhdDisk | VhdxDisk)
    path = Path(parent.name)
    try:
        if may_move and not path.exists():  # for example, it may be next to the child now
            origin = child.metadata if isinstance(child, VhdxDisk) else child.tables.layout
            path = Chain(Path(child.file.name)).to_parent(origin.parent_paths).path
        if not path.is_file():
            return False
        with unlocked(path) as found:
            if found.size_bytes != parent.size_bytes:
                return False
            if isinstance(child, VhdxDisk):
                guid = read_headers(found).current.data_write_guid
                return guid in (*child.metadata.parent_linkages, child.data_write_guid)
            footer = read_origin(found.read_blocking, found.size_bytes, found.name).footer
            return fits_parent(child.tables.layout, footer, found.name)
    except (OSError, StorageError):
        return False


def _file_of(image: RawStore | Layer) -> FileIo:
    file = image.file
    while isinstance(file, OverlaidFile):
        file = file.inner
    assert isinstance(file, FileIo)
    return file


def _describe(path: Path, descriptor: int, opened: FileId | None, *, is_parent: bool) -> LostFile:
    path = Path(os.path.realpath(path))
    moved_to = None
    with suppress(OSError):
        name = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if opened is not None and file_id(name) == opened:
            moved_to = name
    return LostFile(
        path,
        descriptor,
        opened[1] if opened else 0,
        is_parent,
        moved_to,
        spare_path=_spare_path(path) if os.path.exists(path) else None,
        is_disconnected=moved_to is None and _is_disconnected(path, descriptor, opened),
        has_directory=os.path.isdir(path.parent),
    )


def _spare_path(path: Path) -> Path:
    names = (Path(f"{path}.replacement{number}") for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


def _is_disconnected(path: Path, descriptor: int, opened: FileId | None) -> bool:
    """Return whether the open file has left its path along with its device or file system."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return True
    if stat.S_ISBLK(status.st_mode):
        return status.st_nlink == 0  # the kernel has removed the device's node
    if status.st_nlink == 0:
        return False
    nearest = next(filter(None, map(file_id, (path, *path.parents))), None)
    return nearest is None or opened is None or nearest[0] != opened[0]


def file_id(path: Path) -> FileId | None:
    """Return the device and inode numbers of the file at `path`, or None if there is none."""
    try:
        return _id_of(path.stat())
    except OSError:
        return None


def _id_of(status: os.stat_result) -> FileId:
    return status.st_dev, status.st_ino
