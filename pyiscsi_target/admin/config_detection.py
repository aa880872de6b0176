"""Determines whether a path refers to a config file or to a disk image.

Initiators control the content of disks, so content alone never makes a file a config: a file with
an image suffix, or one that has been served before, is always a disk.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from ..config.load import ConfigError, disk_files, load_config
from ..config.model import Config
from ..config.pipe import is_pipe
from ..disks.images import DOCUMENT, KnownDisks
from ..state.store import StateError
from ..storage.schemes import image_path
from ..storage.text_file import is_text_file

SUFFIX = ".toml"
CONFIG_SUFFIXES = (SUFFIX, ".conf", ".cfg", ".config")


def is_config(path: Path) -> bool:
    """Return whether `path` is a config file, valid or not. Blocking."""
    if path.suffix.lower() == SUFFIX or is_pipe(path):
        return True
    return is_text_file(path) and not _is_served(path)


def _is_served(path: Path) -> bool:
    """Return whether a config or state directory next to or above `path` lists it as a disk."""
    file = os.path.realpath(path)
    for directory in path.absolute().parents:
        for config in _configs_in(directory):
            with suppress(ConfigError):
                if not config.samefile(path) and file in disk_files(config):
                    return True
        for document in directory.glob(f"*/{DOCUMENT}.json"):
            with suppress(StateError):
                if any(KnownDisks(document.parent).names_of(path)):
                    return True
    return False


def configs_with(images: Sequence[Path]) -> Iterator[tuple[Path, Config]]:
    """Yield the configs in the first image's directory that use any of the images."""
    wanted = {image.resolve() for image in images}
    for path in _configs_in(images[0].parent):
        try:
            config = load_config(path)
        except ConfigError:  # it probably belongs to another program
            continue
        if wanted & set(disks_by_file(config)):
            yield path, config


def _configs_in(directory: Path) -> list[Path]:
    found = (path for suffix in CONFIG_SUFFIXES for path in directory.glob(f"*{suffix}"))
    return sorted(path for path in found if path.is_file())


def disks_by_file(config: Config) -> dict[Path | None, str]:
    """Map resolved image paths to disk names. Disks without a file have the key None."""
    files = ((image_path(disk.path, Path()), name) for name, disk in config.disks.items())
    return {file and file.resolve(): name for file, name in files}
