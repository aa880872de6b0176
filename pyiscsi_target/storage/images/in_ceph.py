"""Ceph images given on the command line as `rbd:POOL/IMAGE`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from ..base import BackingStore, ImageKind
from ..ceph.disk import CephDisk
from ..ceph.image import Login, create_image, open_unused, remove_image
from ..ceph.image_name import ImageName
from ..create import SECTOR_BYTES
from ..formats import ImageFormat
from ..schemes import check_scheme, is_in_ceph, split
from .inspect import ImageDescription


def name_in_ceph(path: Path) -> ImageName | None:
    """Return the Ceph image that `path` refers to, or None for a file. Raises StorageError."""
    if not is_in_ceph(str(path)):
        return None
    check_scheme(str(path))
    return ImageName.parse(split(str(path))[1])


def open_in_ceph(name: ImageName, login: Login) -> CephDisk:
    """Open an image read-only. Raises StorageError, including when it has a writer."""
    return CephDisk(open_unused(name, login, read_only=True), read_only=True)


def describe_in_ceph(store: CephDisk) -> ImageDescription:
    """Describe an open Ceph image. Blocking. Raises StorageError."""
    return ImageDescription(
        Path(store.image.name),
        ImageFormat.RAW,
        ImageKind.DYNAMIC,
        store.size_bytes,
        SECTOR_BYTES,
        block_bytes=0,
        identity=None,
        file_bytes=store.size_bytes,
        allocated_bytes=store.image.used_bytes(),
    )


@asynccontextmanager
async def new_in_ceph(
    name: ImageName, login: Login, size_bytes: int
) -> AsyncIterator[BackingStore]:
    """Create an image, and delete it again if the block fails. Raises StorageError."""
    create_image(name, login, size_bytes, None)
    try:
        async with CephDisk(open_unused(name, login, read_only=False), read_only=False) as disk:
            yield disk
    except BaseException:
        remove_image(name, login)
        raise
