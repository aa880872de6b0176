"""Finds the images that would lose their parent if a file were deleted, replaced or modified.

The directory of the file and those of the configured disks are searched. Only the parent locator of
each image is read, without a lock, so this also works while the images are being served. Files that
are unreadable or are not images are ignored.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType

from ...util import shell
from ...util.files import open_file
from ...util.long_lists import join_abbreviated
from ..base import IoRoute, StorageError, StorageFault
from ..blocks.chain import MAX_DEPTH, Chain, ParentPaths, how_to_accept
from ..blocks.image_file import ImageFile
from ..file.engine import FileIo
from ..file.new_file import is_replacement
from ..formats import ImageFormat, format_of
from ..vhd.format import DiskType
from ..vhd.layout import read_origin
from ..vhd.linkage import fits_parent
from ..vhdx.header import read_headers
from ..vhdx.metadata import read_header_and_metadata

Images = Mapping[Path, ImageFormat]
FileId = tuple[int, int] | Path
NO_IMAGES: Images = MappingProxyType({})

_NAMED = 3  # the most children that a message lists

_Origin = tuple[ParentPaths, Callable[[ImageFile], bool]]
"""An image's parent locator, and a test for whether a file is that parent, unmodified."""


class ChildIndex:
    """Finds the children of many files, but reads each image only once. Methods block.

    `disks` are the configured images, whose directories are searched as well. The index does not
    notice later changes.
    """

    def __init__(self, disks: Images = NO_IMAGES) -> None:
        self.disks = disks
        self._searched: dict[ImageFormat, set[Path]] = {}  # the directories searched so far
        self._read: set[tuple[Path, ImageFormat]] = set()
        self._by_parent: dict[tuple[FileId, ImageFormat], list[Path]] = {}

    def children_of(self, parent: Path) -> list[Path]:
        """Return the images that have this file, unmodified, as their parent."""
        image_format = format_of(parent)
        if image_format is ImageFormat.RAW or not parent.is_file():
            return []
        if image_format not in self._searched:
            for path, its_format in self.disks.items():
                if its_format is image_format:
                    self._add(path, image_format)
            for directory in {path.parent for path in self.disks}:
                self._search(directory.resolve(), image_format)
        self._search(parent.parent.resolve(), image_format)
        self._search(parent.resolve().parent, image_format)
        children = self._by_parent.get((identity(parent), image_format), ())
        one_name = {identity(path): path for path in sorted(children, reverse=True)}
        one_name.pop(identity(parent), None)
        return sorted(one_name.values())

    def _search(self, directory: Path, image_format: ImageFormat) -> None:
        searched = self._searched.setdefault(image_format, set())
        if directory not in searched:
            searched.add(directory)
            for image in _images_in(directory, image_format):
                self._add(image, image_format)

    def _add(self, image: Path, image_format: ImageFormat) -> None:
        if (image, image_format) in self._read:
            return
        self._read.add((image, image_format))
        if (parent := parent_of(image, image_format)) is not None:
            self._by_parent.setdefault((identity(parent), image_format), []).append(image)


def require_no_orphans(
    parent: Path, *, but: Iterable[Path] = (), index: ChildIndex | None = None
) -> None:
    """Raise StorageError (INVALID) if any image not in `but` needs this parent. Blocking."""
    known = set(map(identity, but))
    children = (index or ChildIndex()).children_of(parent)
    orphans = [child for child in children if identity(child) not in known]
    if not orphans:
        return
    copy = shell.join(["pyiscsi-target", "disk", "convert", str(orphans[0]), "COPY"])
    message = (
        f"{parent}: is the parent of {listed(orphans)}; first delete each child, or replace it with"
        f" a standalone copy: {copy}"
    )
    raise StorageError(StorageFault.INVALID, message)


def listed(children: Sequence[Path]) -> str:
    """Return the first few paths, for a message."""
    return join_abbreviated(map(str, children), _NAMED)


def children_by_parent(folder: Path, image_format: ImageFormat) -> dict[FileId, list[Path]]:
    """Return the differencing images in a directory, by the `identity` of the parent. Blocking."""
    found: dict[FileId, list[Path]] = {}
    for image in _images_in(folder, image_format):
        if (parent := parent_of(image, image_format)) is not None:
            found.setdefault(identity(parent), []).append(image)
    return found


def _images_in(folder: Path, image_format: ImageFormat) -> Iterator[Path]:
    with suppress(OSError):
        for path in folder.iterdir():
            if format_of(path) is image_format and not is_replacement(path):
                yield path


def parent_of(
    image: Path, image_format: ImageFormat | None = None, *, strict: bool = False
) -> Path | None:
    """Return the image's parent, or None if it has no readable, unmodified parent. Blocking.

    With `strict`, None means that the image needs no parent, and a parent that cannot be found or
    has changed raises OSError or StorageError.
    """
    read_origin = _ORIGINS.get(image_format or format_of(image))
    with suppress(*() if strict else (OSError, StorageError)):
        if read_origin is None or not (strict or image.is_file()):
            return None
        with unlocked(image) as file:
            origin = read_origin(file)
        if origin is not None:
            paths, fits = origin
            parent = Chain(image, None).to_parent(paths).path
            with unlocked(parent) as file:
                if fits(file):
                    return parent
            message = f"its parent {parent} has changed"
            advice = how_to_accept(str(image))
            raise StorageError(StorageFault.INVALID, message, subject=image, advice=advice)
    return None


def parents_of(image: Path) -> list[Path]:
    """Return the image's chain of parents, nearest first, as far as it is intact. Blocking."""
    chain = [image]
    while len(chain) < MAX_DEPTH and (parent := parent_of(chain[-1], format_of(image))):
        chain.append(parent)
    return chain[1:]


def _vhd_origin(file: ImageFile) -> _Origin | None:
    child = read_origin(file.read_blocking, file.size_bytes, file.name)
    if child.footer.disk_type != DiskType.DIFFERENCING:
        return None
    return child.parent_paths, partial(fits_parent, child)


def _vhdx_origin(file: ImageFile) -> _Origin | None:
    header, metadata = read_header_and_metadata(file)
    if not metadata.has_parent:
        return None
    fits = partial(metadata.fits_parent, header.data_write_guid)
    return metadata.parent_paths, lambda parent: fits(read_headers(parent).current.data_write_guid)


_ORIGINS: Mapping[ImageFormat, Callable[[ImageFile], _Origin | None]] = {
    ImageFormat.VHD: _vhd_origin,
    ImageFormat.VHDX: _vhdx_origin,
}


@contextmanager
def unlocked(path: Path) -> Iterator[FileIo]:
    """Open a file read-only without locking it."""
    fd = open_file(path, os.O_RDONLY)
    # Use threads, because setting up a faster I/O route takes longer than reading a header.
    file = FileIo(fd, str(path), read_only=True, io_route=IoRoute.THREADS)
    try:
        yield file
    finally:
        file.close_blocking()


def identity(path: Path) -> FileId:
    """Return a value that is equal for all names of a file. Blocking."""
    try:
        status = path.stat()
    except OSError:
        return path
    return status.st_dev, status.st_ino
