"""The options for opening a disk, which are the same for all kinds of store."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from .base import ImageKind, IoRoute
from .blocks.chain import ParentFolders
from .file.locks import Locks
from .formats import ImageFormat

if TYPE_CHECKING:
    from .kept_layers import KeptLayers


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskRequest:
    """How to open or create a disk.

    - `size_bytes`: an existing disk must have this size, and a missing file is created with it
    - `base`: the directory for relative paths; missing directories are created only below it
    - `kind`: the kind of a new image
    - `discards`: changes are discarded on exit, so the image is never written and may be shared
    - `limit_bytes`: the image file does not grow beyond this
    - `io_route`: the routes that its files may use; with None, kept `layers` may have any route
    - `format`: the image format, by default from the file name, as it always is for parents
    - `creates`: whether a missing file is created
    - `owner`: if root creates the image, it belongs to the owner of this path
    - `parent_folders`: directories that may hold parents, in addition to the image's own
    - `replays_parents`: replay the logs of parents in their files
    - `dry_run`: only check that the disk can be opened or created. The store is read-only, or an
      AbsentStore if the file is missing
    - `served_bytes`: the size with which the disk was last served (see `vhd.sizes`)
    - `accepts_parent`, `may_be_partly_deleted`: see `open_image`
    - `locks`: the images that the caller keeps locked
    - `layers`: what the caller has kept of the chain
    """

    size_bytes: int | None = None
    read_only: bool = False
    base: Path
    block_size: int = 512
    kind: ImageKind = ImageKind.DYNAMIC
    discards: bool = False
    limit_bytes: int | None = None
    io_route: IoRoute | None = None
    format: ImageFormat | None = None
    creates: bool = True
    owner: Path | None = None
    parent_folders: ParentFolders = ()
    replays_parents: bool = False
    dry_run: bool = False
    served_bytes: int | None = 0
    accepts_parent: bool = False
    may_be_partly_deleted: bool = False
    locks: Locks | None = None
    layers: KeptLayers | None = None
