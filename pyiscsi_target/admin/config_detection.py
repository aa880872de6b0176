"""Tells whether a file that somebody names is a config or a disk.

Hosts write the content of disks. So content alone never makes a disk a config: a name that ends
like that of an image, and a file that was served before, are always disks.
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
_SUFFIXES = (SUFFIX, ".conf", ".cfg", ".config")


def is_config(path: Path) -> bool:
    """Whether `path` is a config, perhaps one with mistakes. Blocking."""
    if path.suffix.lower() == SUFFIX or is_pipe(path):
        return True
    return is_text_file(path) and not _is_served(path)


def _is_served(path: Path) -> bool:
    """Whether a config or a state directory, in its folder or in one above it, has this disk."""
    file = os.path.realpath(path)
    for folder in path.absolute().parents:
        for config in _configs_in(folder):
            with suppress(ConfigError):
                if not config.samefile(path) and file in disk_files(config):
                    return True
        for document in folder.glob(f"*/{DOCUMENT}.json"):
            with suppress(StateError):
                if any(KnownDisks(document.parent).names_of(path)):
                    return True
    return False


def configs_with(images: Sequence[Path]) -> Iterator[tuple[Path, Config]]:
    """The configs beside the first image that have one of the images."""
    wanted = {image.resolve() for image in images}
    for path in _configs_in(images[0].parent):
        try:
            config = load_config(path)
        except ConfigError:  # most likely the file of another program
            continue
        if wanted & set(disks_by_file(config)):
            yield path, config


def _configs_in(folder: Path) -> list[Path]:
    found = (path for suffix in _SUFFIXES for path in folder.glob(f"*{suffix}"))
    return sorted(path for path in found if path.is_file())


def disks_by_file(config: Config) -> dict[Path | None, str]:
    """The names of the disks. The key of disks in memory is None."""
    files = ((image_path(disk.path, Path()), name) for name, disk in config.disks.items())
    return {file and file.resolve(): name for file, name in files}
