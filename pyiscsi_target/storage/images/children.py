"""Creating differencing images and finding their ancestors."""

import logging
from pathlib import Path

from ...log import log_event
from ...util.files import exists, is_same_file
from ..base import ImageKind, StorageError
from ..blocks.chain import ParentFolders
from ..create import NewImage, new_image
from ..directories import folders_of
from ..file.locks import Locks
from ..formats import format_of
from ..open import open_image
from .inspect import describe_chain

_log = logging.getLogger(__name__)


def create_child(
    path: Path,
    parent: Path,
    *,
    block_bytes: int = 0,
    size_bytes: int | None = None,
    overwrite: bool = False,
    owner: Path | None = None,
    parent_folders: ParentFolders = (),
    locks: Locks | None = None,
    is_new: bool = True,
) -> None:
    """Create a differencing image of `parent` at `path`, atomically and durably.

    The child has the parent's format and, by default, its size. The parent's own
    ancestors may be in its directory or in `parent_folders`. Pass `is_new=False` if the file will
    replace a disk's image: it is then not logged, and is thin only if the parent is. See
    `new_image` for the rest.
    """
    folders = None if parent_folders is None else (*folders_of(parent), *parent_folders)
    with open_image(parent, read_only=True, parent_folders=parent_folders, locks=locks) as disk:
        image = NewImage(
            format_of(parent),
            ImageKind.DIFFERENCING,
            disk.size_bytes if size_bytes is None else size_bytes,
            block_bytes,
            stays_thick=not (is_new or disk.capabilities.is_thin),
        )
        with new_image(path, image, disk, overwrite=overwrite, owner=owner) as temporary:
            # Open the new child, to verify that it finds its parent and that the chain is not too
            # long.
            try:
                open_image(
                    temporary,
                    read_only=True,
                    image_format=image.format,
                    parent_folders=folders,
                    locks=locks,
                ).close_blocking()
            except StorageError as error:
                message = str(error).replace(str(temporary), str(path))
                raise StorageError(error.fault, message) from error
    if is_new:
        log_event(_log, logging.INFO, "image_created", path=path, parent=parent)


def descends_from(image: Path, ancestor: Path, locks: Locks | None = None) -> bool:
    """Return whether `ancestor` is in the image's chain. Blocking. Raises StorageError."""
    chain = ancestors(image, locks=locks)
    return exists(ancestor) and any(is_same_file(found, ancestor) for found in chain)


def ancestors(
    image: Path, parent_folders: ParentFolders = None, locks: Locks | None = None
) -> list[Path]:
    """Return the image's verified chain of parents, nearest first. Blocking. Raises StorageError.

    By default, the parents may be in any directory, because none of their data is exposed.
    """
    with open_image(image, read_only=True, parent_folders=parent_folders, locks=locks) as disk:
        return [link.path for link in describe_chain(disk)[1:]]
