"""Restricts the web UI to the directories that the config permits for images.

This prevents the admin token from being used to expose other files on the server as disks.
"""

import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TypedDict

from ....config.load import disk_files
from ....config.model import Config
from ....storage.directories import may_create, nearest_existing
from ....storage.file_names import is_text
from ....storage.images.snapshot_metadata import snapshots_among
from ....storage.schemes import image_path, split
from ....storage.snapshot_names import parse_snapshot_path
from ....storage.text_file import IMAGE_SUFFIXES
from ....util.deadlines import SPIN_UP_S, resolve_unless_stalled, run_unless_stalled
from ....util.errors import RequiresShell
from ....util.files import exists, is_dir, is_file
from ...control import ControlError
from ..configs import relative_path
from .detached_images import DetachedImages
from .new_disk import DEFAULT_DIRECTORY, directories_for_new_images

SHOWN_MAX = 1000


class DirectoryInfo(TypedDict):
    """A directory for new images."""

    path: str
    free_bytes: int | None
    """Null if the directory is unavailable."""


def list_directories(config: Config, file: Path) -> list[DirectoryInfo]:
    """List the directories in which the web UI may create images, the default first. Blocking."""
    directories = directories_for_new_images(config, file)
    calls = {directory: partial(_free_bytes, directory, file) for directory in directories}
    free_bytes = run_unless_stalled(calls, SPIN_UP_S)
    return [{"path": str(path), "free_bytes": free_bytes.get(path)} for path in directories]


def _free_bytes(directory: Path, file: Path) -> int | None:
    with suppress(OSError):
        if may_create(directory, file.absolute().parent):
            return shutil.disk_usage(nearest_existing(directory)).free
    return None


def usable_directory(config: Config, file: Path, directory: str) -> Path:
    """Return `directory` if the web UI may create images in it, or else raise RequiresShell.

    A relative path starts at the directory of the config.
    """
    wanted, permitted = (
        (file.parent / directory).resolve(),
        directories_for_new_images(config, file),
    )
    for permitted_directory, resolved in resolve_unless_stalled(permitted).items():
        if resolved == wanted:
            return permitted_directory
    raise RequiresShell(
        f"{directory}: the web UI can only create images in {', '.join(map(str, permitted))}; to"
        " permit another directory, add it to disk_folders in the config"
    )


def usable_image(config: Config, file: Path, image: str) -> Path:
    """Return the absolute path of an image that the web UI may attach. Raises ExpectedError.

    `image` is relative to the config, except that a bare file name is next to the other images.
    """
    directories = _directories(config, file)
    parent = file.parent
    if image == os.path.basename(image):
        candidates = sorted(directories, key=lambda directory: directory != parent.resolve())
        parent = next(
            (directory for directory in candidates if exists(directory / image)),
            candidates[0],
        )
    path = Path(os.path.abspath(parent / image))
    if any(detached.path == path for detached in DetachedImages(config, file).by_name.values()):
        return path
    actual = path.resolve()
    # A link must be in a permitted directory too, because attaching it would permit its directory.
    if actual.parent not in directories or path.parent.resolve() not in directories:
        known = ", ".join(map(str, sorted(directories)))
        raise RequiresShell(
            f"{path}: the web UI can only attach images from directories that the config uses:"
            f" {known}"
        )
    is_image = actual.suffix.lower() in IMAGE_SUFFIXES and not split(path.name)[0]
    if not is_image or (exists(actual) and not is_file(actual)):
        message = "not an image file name; use a name such as data.vhdx or data.img"
        raise ControlError(f"{path}: {message}")
    return path


def require_permitted_directories(
    before: Config, after: Config, file: Path, paths: Iterable[Path]
) -> None:
    """Raise RequiresShell if a changed config uses a directory that `before` does not permit.

    `paths` are the paths that the change has added.
    """
    permitted = _directories(before, file)
    # The default directory is always permitted, because new images go there if the change leaves
    # the config without a writable image.
    fallback = (file.parent / DEFAULT_DIRECTORY).resolve()
    outside = [
        directory
        for directory in _directories(after, file)
        if directory not in (*permitted, fallback)
    ]
    outside += [path for path in paths if not any(map(path.resolve().is_relative_to, permitted))]
    if outside:
        raise RequiresShell(
            f"{outside[0]}: the web UI can only use the directories that the config already uses:"
            f" {', '.join(map(str, permitted))}"
        )


def _directories(config: Config, file: Path) -> list[Path]:
    """Return the directories from which the web UI may attach images.

    If the config has no image files yet, they include the config's own directory.
    """
    images = [image_path(disk.path, file.parent) for disk in config.disks.values()]
    files = _resolved([image for image in images if image is not None])
    in_use = [image.parent for image in files if not image.is_relative_to("/dev")]
    for_new = directories_for_new_images(config, file)
    if is_dir(file.parent / DEFAULT_DIRECTORY):
        for_new.append(file.parent / DEFAULT_DIRECTORY)
    directories = (in_use or [file.parent]) + for_new
    return [*dict.fromkeys(_resolved(directories))]


def _resolved(paths: Sequence[Path]) -> list[Path]:
    resolved = resolve_unless_stalled(paths)
    return [resolved.get(path, path) for path in paths]  # one that hangs stays as it is


def free_images(config: Config, file: Path) -> list[str]:
    """List the unused images that can be attached, relative to the config. Blocking."""
    return sorted(
        relative_path(image, file) for image in islice(_unused_images(config, file), SHOWN_MAX)
    )


def _unused_images(config: Config, file: Path) -> Iterator[Path]:
    discs = (image_path(disk.path, file.parent) for disk in config.disks.values() if disk.cdrom)
    # An ISO file does not count as used, because several drives can share it.
    used = disk_files(file) - {os.path.realpath(disc) for disc in discs if disc}

    def unused_in(directory: Path) -> Iterator[Path]:
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                path = Path(entry.path)
                if (
                    path.suffix.lower() in IMAGE_SUFFIXES
                    and not _may_be_snapshot(path)
                    and os.path.realpath(path) not in used
                    and is_text(entry.name)  # TOML cannot store a name that is not Unicode
                    and entry.is_file()
                ):
                    yield path

    def first_in(directory: Path) -> list[Path]:
        return [*islice(unused_in(directory), SHOWN_MAX)]

    calls = {(path, "unused"): partial(first_in, path) for path in _directories(config, file)}
    return chain.from_iterable(run_unless_stalled(calls, SPIN_UP_S).values())


def _may_be_snapshot(path: Path) -> bool:
    parsed = parse_snapshot_path(path)
    if parsed is None:
        return False
    return exists(parsed.image) or bool(snapshots_among(parsed.image, [path]))
