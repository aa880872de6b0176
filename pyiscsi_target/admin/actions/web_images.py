"""Restricts the web UI to attaching images from directories that the config already uses.

This prevents the admin token from being used to expose other files on the server as disks.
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
    """Return the absolute path of an image that the web UI may attach. Raises ControlError.

    `image` is relative to the config, except that a bare file name is next to the other images.
    """
    directories = _directories(config, file)
    parent = file.parent
    if image == os.path.basename(image) and len(directories) == 1:
        (parent,) = directories
    path = Path(os.path.abspath(parent / image))
    actual = path.resolve()
    if actual.parent not in directories:
        known = ", ".join(map(str, sorted(directories)))
        raise ControlError(
            f"{path}: the web UI can only attach images from directories that the config uses:"
            f" {known}; for other images, run `pyiscsi-target disk attach` on the server"
        )
    is_image = actual.suffix.lower() in IMAGE_SUFFIXES and not split(path.name)[0]
    if not is_image or (actual.exists() and not actual.is_file()):
        message = "not an image file name; use a name such as data.vhdx or data.img"
        raise ControlError(f"{path}: {message}")
    return path


def _directories(config: Config, file: Path) -> set[Path]:
    """Return the directories of the image files, or the config's if there are no images."""
    images = [image_path(disk.path, file.parent) for disk in config.disks.values()]
    files = [image.resolve() for image in images if image is not None]
    directories = {image.parent for image in files if not image.is_relative_to("/dev")}
    return directories or {file.parent.resolve()}


def free_images(config: Config, file: Path) -> list[str]:
    """List the unused images that can be attached, relative to the config. Blocking."""
    return sorted(
        relative_path(image, file) for image in islice(_unused_images(config, file), SHOWN_MAX)
    )


def _unused_images(config: Config, file: Path) -> Iterator[Path]:
    used = disk_files(file)
    for directory in _directories(config, file):
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                path = Path(entry.path)
                if (
                    path.suffix.lower() in IMAGE_SUFFIXES
                    and "@" not in path.stem
                    and os.path.realpath(path) not in used
                    and is_text(entry.name)  # TOML cannot represent other names
                    and entry.is_file()
                ):
                    yield path
