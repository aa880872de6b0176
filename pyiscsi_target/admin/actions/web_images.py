"""Which images the page may attach: those in folders that the config already uses.

So whoever has the token reaches no other file of the host through a disk.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from ...config.load import disk_files
from ...config.model import Config
from ...storage.file_names import is_text
from ...storage.schemes import image_path, split
from ...storage.text_file import IMAGE_SUFFIXES
from ..control import ControlError
from .configs import relative_path

SHOWN_MAX = 1000


def usable_image(config: Config, file: Path, image: str) -> Path:
    """The absolute path of an image that may be attached. Raises ControlError.

    `image`: its path as the config would have it. A name alone is beside the other images.
    """
    folders = _folders(config, file)
    parent = file.parent
    if image == os.path.basename(image) and len(folders) == 1:
        (parent,) = folders
    path = Path(os.path.abspath(parent / image))
    actual = path.resolve()
    if actual.parent not in folders:
        known = ", ".join(map(str, sorted(folders)))
        raise ControlError(
            f"{path}: the page only attaches images in folders that the config uses: {known}; for"
            " others, run `pyiscsi-target disk attach` on the host of the server"
        )
    is_image = actual.suffix.lower() in IMAGE_SUFFIXES and not split(path.name)[0]
    if not is_image or (actual.exists() and not actual.is_file()):
        message = "is not the name of an image; use one like data.vhdx or data.img"
        raise ControlError(f"{path}: {message}")
    return path


def _folders(config: Config, file: Path) -> set[Path]:
    """The folders of the images, or that of the config if it has none. Devices do not count."""
    images = [image_path(disk.path, file.parent) for disk in config.disks.values()]
    files = [image.resolve() for image in images if image is not None]
    folders = {image.parent for image in files if not image.is_relative_to("/dev")}
    return folders or {file.parent.resolve()}


def free_images(config: Config, file: Path) -> list[str]:
    """The images that can be attached, as the config would name them. Blocking."""
    return sorted(relative_path(image, file) for image in islice(_found(config, file), SHOWN_MAX))


def _found(config: Config, file: Path) -> Iterator[Path]:
    used = disk_files(file)
    for folder in _folders(config, file):
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                path = Path(entry.path)
                if (
                    path.suffix.lower() in IMAGE_SUFFIXES
                    and "@" not in path.stem
                    and os.path.realpath(path) not in used
                    and is_text(entry.name)  # a config cannot name others
                    and entry.is_file()
                ):
                    yield path
