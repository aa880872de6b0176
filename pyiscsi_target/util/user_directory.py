"""The per-user directory that holds what a state directory cannot."""

import hashlib
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from .permissions import make_private_directory


def user_directories(state_dir: Path) -> list[Path]:
    """Return the possible per-user directories of a state directory, the preferred one first."""
    name = hashlib.sha256(os.fsencode(os.path.realpath(state_dir))).hexdigest()[:16]
    return [home / "pyiscsi-target" / name for home in _homes()]


def make_user_directory(candidates: Iterable[Path]) -> Path | None:
    """Create and return the first of the directories that can be private, if any."""
    for directory in candidates:
        with suppress(OSError):
            make_private_directory(directory, parents=True, exist_ok=True)
            if sys.platform == "win32":  # an ACL protects it, which the mode does not show
                return directory
            if is_private(directory) and directory.stat().st_uid == os.geteuid():
                return directory
    return None


def is_private(directory: Path) -> bool:
    """Return whether a directory's mode gives access only to its owner."""
    return not stat.S_IMODE(directory.stat().st_mode) & 0o077


def _homes() -> Iterator[Path]:
    """Yield the base directories for state: the service's (systemd.exec(5)), then the user's."""
    if sys.platform == "win32":
        if path := os.environ.get("LOCALAPPDATA"):
            yield Path(path)
        return
    import pwd

    for variable in ("STATE_DIRECTORY", "XDG_STATE_HOME"):
        if path := os.environ.get(variable, "").partition(":")[0]:
            yield Path(path)
    with suppress(KeyError):  # the user has no passwd entry
        yield Path(pwd.getpwuid(os.geteuid()).pw_dir, ".local", "state")
