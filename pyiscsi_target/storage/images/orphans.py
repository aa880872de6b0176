"""Finds the images that would lose their parent if a file were deleted, replaced or modified.

The directory of the file and those of the configured disks are searched. Only the parent locator of
each image is read, without a lock, so this also works while the images are being served. Files that
are unreadable or are not images are ignored.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType

from ...util import shell
from ...util.files import open_file
from ..base import StorageError, StorageFault
from ..blocks.chain import MAX_DEPTH, Chain, ParentPaths, how_to_accept
from ..blocks.image_file import ImageFile
from ..file.engine import FileIo
from ..file.new_file import is_replacement
from ..formats import ImageFormat, format_of
from ..vhd.format import DiskType
from ..vhd.layout import read_origin
from ..vhd.open import fits_parent
from ..vhdx.header import read_headers
from ..vhdx.metadata import read_header_and_metadata

Images = Mapping[Path, ImageFormat]
FileId = tuple[int, int] | Path
NO_IMAGES: Images = MappingProxyType({})

_NAMED = 3  # the most children that a message lists

_Origin = tuple[ParentPaths, Callable[[ImageFile], bool]]
"""An image's parent locator, and a test for whether a file is that parent, unmodified."""


def require_no_orphans(
    parent: Path, *, but: Iterable[Path] = (), disks: Images = NO_IMAGES
) -> None:
    """Raise StorageError (INVALID) if any image not in `but` needs this file as its parent.

    `disks` are the configured images, whose directories are searched as well. Blocking.
    """
    known = set(map(identity, but))
    orphans = [child for child in children_of(parent, disks) if identity(child) not in known]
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
    names = ", ".join(map(str, children[:_NAMED]))
    return names if len(children) <= _NAMED else f"{names} and {len(children) - _NAMED} more"


def children_of(parent: Path, disks: Images = NO_IMAGES) -> list[Path]:
    """Return the images that have this file, unmodified, as their parent. Blocking."""
    image_format = format_of(parent)
    if image_format is ImageFormat.RAW or not parent.is_file():
        return []
    images = {path for path, its_format in disks.items() if its_format is image_format}
    for folder in {path.parent.resolve() for path in (parent, parent.resolve(), *disks)}:
        images |= set(_images_in(folder, image_format))
    one_name = {identity(path): path for path in sorted(images, reverse=True)}
    return sorted(path for path in one_name.values() if _is_child(path, image_format, parent))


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


def _is_child(image: Path, image_format: ImageFormat, parent: Path) -> bool:
    found = parent_of(image, image_format)
    return found is not None and identity(found) == identity(parent) != identity(image)


def parent_of(
    image: Path, image_format: ImageFormat | None = None, *, strict: bool = False
) -> Path | None:
    """Return the image's parent, or None if it has no readable, unmodified parent. Blocking.

    With `strict`, None means that it needs no parent; otherwise OSError or StorageError is raised.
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
            message = f"{image}: its parent {parent} has changed; {how_to_accept(str(image))}"
            raise StorageError(StorageFault.INVALID, message)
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

    def fits(parent: ImageFile) -> bool:
        layout = read_origin(parent.read_blocking, parent.size_bytes, parent.name)
        return fits_parent(child, layout.footer, parent.name)

    return child.parent_paths, fits


def _vhdx_origin(file: ImageFile) -> _Origin | None:
    header, metadata = read_header_and_metadata(file)
    if not metadata.has_parent:
        return None
    guids = (*metadata.parent_linkages, header.data_write_guid)
    return metadata.parent_paths, lambda it: read_headers(it).current.data_write_guid in guids


_ORIGINS: Mapping[ImageFormat, Callable[[ImageFile], _Origin | None]] = {
    ImageFormat.VHD: _vhd_origin,
    ImageFormat.VHDX: _vhdx_origin,
}


@contextmanager
def unlocked(path: Path) -> Iterator[ImageFile]:
    """Open a file read-only without locking it."""
    file = FileIo(open_file(path, os.O_RDONLY), str(path), read_only=True)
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
