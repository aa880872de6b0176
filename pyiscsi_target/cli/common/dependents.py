"""Finds the configs whose disks may depend on an image file that a command is about to change."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...admin.control.config_detection import server_configs
from ...backup.originals import original_with
from ...config.load import ConfigError, load_config
from ...config.model import Config
from ...disks.dependents import Dependents
from ...disks.identity.known_images import records_of
from ...state.store import StateError
from .config_file import local_candidates, service_configs


def dependents_for(images: Iterable[Path], given: Path | None = None) -> Dependents:
    """Return the lookup for commands on these files. Blocking. Raises ConfigError for `given`.

    It also reads every default config, and those in the images' directories and above them. Any of
    these that cannot be read is skipped, because it may have nothing to do with the images.
    """
    files = [*local_candidates(), *service_configs()]
    directories: set[Path] = set()
    for image in images:
        directories.update(Path(os.path.abspath(image)).parents)
        directories.update(Path(os.path.realpath(image)).parents)
    for directory in sorted(directories):
        files += server_configs(directory)
    configs: dict[str, Config] = {}
    if given is not None:
        configs[os.path.realpath(given)] = load_config(given)
    for file in files:
        real_path = os.path.realpath(file)
        if real_path not in configs and os.path.isfile(file) and original_with(file) is None:
            with suppress(ConfigError, StateError):
                config = load_config(file)
                records_of(config)
                configs[real_path] = config
    return Dependents([*configs.values()], original_with)
