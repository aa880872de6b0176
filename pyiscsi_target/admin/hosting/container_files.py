"""Finds the files of a container that are not where the operator believes them to be.

- A mount of a single file keeps showing the old file after an editor has replaced it on the host.
- A file that is on no volume is deleted with the container. The image's modes prevent that for its
  own user, but not for root or in a derived image. It is never an error, because a container may be
  meant to be thrown away.
"""

import os
from pathlib import Path

from ...config.model import Config
from ...config.secret_uses import secret_uses
from ...linux.mount_table import MountEntry, mount_table

_roots_at_start: dict[str, str] = {}  # by mount point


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
                " the change, and mount its directory instead"
            )
    return clauses


def _is_replaced(mount: MountEntry) -> bool:
    """Return whether the old file was deleted, or renamed to a backup as by `sed -i.bak`."""
    first_root = _roots_at_start.get(mount.point, mount.root)
    return mount.root.endswith("//deleted") or Path(mount.root).name != Path(first_root).name
