"""Finds the files of a container that are not where the operator believes them to be.

- A mount of a single file keeps showing the old file after an editor has replaced it on the host.
- A file that is on no volume is deleted with the container. The permissions in our container image
  keep its default user from creating such files, but not root or the user of a derived image. Such
  a file is never an error, because a container may be meant to be thrown away.
"""

import os
from pathlib import Path

from ...config.messages import KeyPath
from ...config.model import Config
from ...config.secret_uses import secret_uses
from ...linux.mount_table import MountEntry, mount_table
from ...storage.schemes import image_path
from ...util.os_errors import VOLUME

STATE_DIR = ("server", "state_dir")

# The source path of each mount when the server started, by mount point.
_roots_at_start: dict[str, str] = {}


def remember_mounts() -> None:
    """Record the names that mounted files have on the host when the server starts. Blocking."""
    _roots_at_start.update((mount.point, mount.root) for mount in mount_table())


def stale_files(config: Config, file: Path) -> list[str]:
    """Describe each config or secret file that has been replaced on the host. Blocking."""
    mounts = {mount.point: mount for mount in mount_table()}
    secret_files = [use.secret.path for use in secret_uses(config)]
    clauses = []
    for path in dict.fromkeys((file, *secret_files)):
        mount = mounts.get(os.path.realpath(path))
        if mount is not None and _is_replaced(mount):
            clauses.append(
                f"{mount.point} was replaced on the host, but the container still sees the old"
                " content, because it is mounted as a single file; restart the container to apply"
                " the change, and mount its directory instead, after saving any data that the"
                " `check` command finds on no volume"
            )
    return clauses


def _is_replaced(mount: MountEntry) -> bool:
    """Return whether a mounted file was deleted on the host, or renamed as by `sed -i.bak`."""
    first_root = _roots_at_start.get(mount.point, mount.root)
    return mount.root.endswith("//deleted") or Path(mount.root).name != Path(first_root).name


def data_without_volume(config: Config, base_dir: Path) -> dict[KeyPath, Path]:
    """Return the state directory and the images that would be deleted with the container. Blocking.

    Read-only and `discard_on_exit` disks are omitted, because a derived container image may
    deliberately contain them.
    """
    if VOLUME not in os.environ:
        return {}
    paths: dict[KeyPath, Path] = {STATE_DIR: config.server.state_dir}
    for name, disk in config.disks.items():
        image = image_path(disk.path, base_dir)
        if image is not None and not (disk.read_only or disk.discard_on_exit):
            paths["disks", name] = image
    volumes = {Path(mount.point) for mount in mount_table() if mount.point != "/"}
    found = {}
    for key, path in paths.items():
        real = Path(os.path.realpath(path))
        if volumes.isdisjoint((real, *real.parents)):
            found[key] = real
    return found
