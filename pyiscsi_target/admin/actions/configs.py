"""What operators name in a config: its targets, disks and their files."""

import shlex
from pathlib import Path

from ...config.iscsi_names import normalise
from ...config.load import ConfigError, config_error
from ...config.model import Config
from ...storage.schemes import image_path, is_in_ceph, without_filters
from ..config_detection import disks_by_file


def require_target(config: Config, path: Path, wanted: str | None) -> str:
    """The name of the `wanted` target, or of the only one. Raises ConfigError."""
    names = list(config.targets)
    if wanted is None:
        if len(names) == 1:
            return names[0]
        message = f"has {len(names)} targets; choose one with --target: {', '.join(names)}"
        if not names:
            quoted = shlex.quote(str(path))
            message = f"there are none; to add one, run: pyiscsi-target target add {quoted} NAME"
        raise config_error(path, ("targets",), message)
    name = normalise(wanted)
    if name not in names:
        known = ", ".join(names) or "none"
        raise config_error(path, ("targets", wanted), f"no such target; the config has: {known}")
    return name


def find_disk(config: Config, disk: str) -> str | None:
    """The name of the disk in the config. None: it is not there.

    `disk`: its name, its file, or its image in Ceph.
    """
    if disk in config.disks:
        return disk
    if is_in_ceph(disk):
        paths = {without_filters(one.path): name for name, one in config.disks.items()}
        return paths.get(without_filters(disk))
    file = image_path(disk, Path())
    return None if file is None else disks_by_file(config).get(file.resolve())


def no_such_disk(config: Config, path: Path, disk: str) -> ConfigError:
    known = ", ".join(config.disks) or "none"
    return config_error(path, ("disks", disk), f"no such disk; the config has: {known}")


def relative_path(image: Path, config: Path) -> str:
    """The path of the image for the config: relative if it is below the folder of the config."""
    absolute, folder = image.absolute(), config.absolute().parent
    return str(absolute.relative_to(folder) if absolute.is_relative_to(folder) else absolute)
