"""What the commands do differently in the project's container image, which sets `VOLUME`.

In the image, the volume's mount point belongs to the server's user, because Docker gives a new
named volume the owner and the mode of its mount point. It is not writable, so that disks cannot end
up in the container's writable layer, which is deleted with the container.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from ...util.files import remove
from ...util.os_errors import VOLUME

# The mode that the Dockerfile gives the mount point. No user would choose this mode, so it
# identifies a new volume.
MOUNT_POINT_MODE = 0o515
SHARED_MEMORY = Path("/dev/shm")  # writable even in a read-only container


def volume() -> Path | None:
    """Return the mount point of the container's volume, or None outside our container image."""
    return Path(path) if (path := os.environ.get(VOLUME)) else None


def unlock_new_volume() -> None:
    """Make the container's volume writable if it has inherited its mount point's mode."""
    if (path := volume()) is not None and os.path.ismount(path):
        with suppress(OSError):  # if this fails, the first write reports how to fix it
            if stat.S_IMODE(path.stat().st_mode) == MOUNT_POINT_MODE:
                path.chmod(0o755)


def record_state_dir(state_dir: Path) -> None:
    """Record the state directory for the health check, which lacks the arguments of `serve`."""
    with suppress(OSError):  # the health check then looks for the config like any other command
        link = _state_dir_link()
        remove(link, missing_ok=True)
        link.symlink_to(state_dir.absolute())


def recorded_state_dir() -> Path | None:
    """Return the state directory of this container's server, if it is known."""
    if volume() is not None:
        with suppress(OSError):
            return _state_dir_link().readlink()
    return None


def _state_dir_link() -> Path:
    # Containers can share this directory, but each has its own mount namespace.
    return SHARED_MEMORY / f"pyiscsi-target-{os.stat('/proc/self/ns/mnt').st_ino}"
