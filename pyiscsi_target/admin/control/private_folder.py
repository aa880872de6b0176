"""Chooses a private directory for the control socket and the web UI's tokens.

This is normally the state directory. Some file systems do not support permissions: NTFS (ntfs-3g),
exFAT, and often SMB and 9p. On those, any local user could control the server, so the files go to
the user's home directory instead. Links to them remain in the state directory, and commands of
every version follow those links.

Nothing is moved in a container, where the home directory is neither persistent nor shared.
"""

import logging
import os
import tempfile
from contextlib import suppress
from pathlib import Path

from ...log import log_event
from ...server.local_addresses import in_container
from ...util.files import remove
from ...util.user_directory import is_private, make_user_directory, user_directories

SOCKET_NAME = "control"  # in the state directory: the socket, a link to it, or an empty file

_log = logging.getLogger(__name__)


def private_folder_of(state_dir: Path) -> Path:
    """Return the directory with the socket and tokens of the server that uses `state_dir`."""
    entry = state_dir / SOCKET_NAME
    with suppress(OSError):
        if entry.is_symlink():
            return Path(state_dir, os.readlink(entry)).parent
        if entry.is_file() and (socket_path := entry.read_text(encoding="utf-8")):
            return Path(socket_path).parent
    return state_dir


def choose_folder(state_dir: Path) -> Path:
    """Choose the directory at startup, and remove a previous server's entry from `state_dir`.

    Logs a warning if other users can access it. Raises OSError.
    """
    entry = state_dir / SOCKET_NAME
    remove(entry, missing_ok=True)
    if _supports_permissions(state_dir):
        return state_dir
    folder = None if in_container() else make_user_directory(user_directories(state_dir))
    if folder is None:
        log_event(
            _log,
            logging.WARNING,
            "control_not_private",
            state_dir=state_dir,
            reason="its file system does not support permissions, so any local user can control"
            " the server",
            hint="move state_dir to another file system, or mount this one with umask=077",
        )
        return state_dir
    link(entry, folder / SOCKET_NAME)
    return folder


def link(entry: Path, file: Path) -> None:
    """Link `entry` to `file`. Without symbolic links, `entry` is a file that holds the path."""
    try:
        entry.symlink_to(file)
    except OSError:
        entry.write_text(str(file), encoding="utf-8")


def _supports_permissions(state_dir: Path) -> bool:
    """Return whether files in the directory can be restricted to their owner."""
    if is_private(state_dir):
        return True
    try:
        probe = Path(tempfile.mkdtemp(prefix=".private-", dir=state_dir))
    except OSError:  # such as a full disk, which reveals nothing about permissions
        return True
    try:
        return is_private(probe)
    finally:
        probe.rmdir()
