"""Opening an image given on the command line, either a file or a Ceph image."""

from collections.abc import Sequence
from pathlib import Path

from ..base import BackingStore
from ..ceph.image import Login
from ..file.new_file import require_valid_name
from ..formats import FORMATS, format_of
from ..open import open_image
from ..probe import require_format
from .in_ceph import name_in_ceph, open_in_ceph


def open_source(
    path: Path,
    format_name: str | None,
    option: str,
    parent_folders: Sequence[Path],
    login: Login = Login(),  # noqa: B008
) -> BackingStore:
    """Open the image at `path` read-only.

    Without `format_name`, the file name determines the format. If the content looks like another
    format, the error suggests `option`. `login` is used for Ceph images. Raises StorageError.
    """
    if (name := name_in_ceph(path)) is not None:
        return open_in_ceph(name, login)
    require_valid_name(path)
    if format_name is None:
        require_format(path, format_of(path), f"{option} {{}}")
    return open_image(
        path,
        read_only=True,
        image_format=FORMATS[format_name] if format_name else None,
        parent_folders=parent_folders,
    )
