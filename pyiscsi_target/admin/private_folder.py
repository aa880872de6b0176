"""Where the control socket and the token of the web page are.

They are in the state directory, where permissions keep others from them. Some file systems keep no
permissions: NTFS (ntfs-3g), exFAT, and often SMB and 9p. There every user of the host could control
the server. So both are in a folder of the user's home then, and links in the state directory lead
there: commands of every version follow them.

In a container, the home is neither kept nor shared with other containers, so nothing is moved.
"""

import hashlib
import logging
import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ..log import log_event
from ..server.local_addresses import in_container

SOCKET_NAME = "control"  # in the state directory: the socket, or what leads to it

_log = logging.getLogger(__name__)


def folder_of(state_dir: Path) -> Path:
    """The folder with the socket and the token of the server that runs on `state_dir`."""
    entry = state_dir / SOCKET_NAME
    with suppress(OSError):
        if entry.is_symlink():
            return Path(state_dir, os.readlink(entry)).parent
        if entry.is_file():
            return Path(entry.read_text(encoding="utf-8")).parent
    return state_dir


def choose_folder(state_dir: Path) -> Path:
    """The folder for a server that starts. Removes what an old server has left in `state_dir`.

    Logs a warning if others can get at it. Raises OSError.
    """
    entry = state_dir / SOCKET_NAME
    entry.unlink(missing_ok=True)
    if _keeps_others_out(state_dir):
        return state_dir
    folder = _folder_at_home(state_dir)
    if folder is None:
        log_event(
            _log,
            logging.WARNING,
            "control_not_private",
            state_dir=state_dir,
            reason="its file system keeps no permissions, so every user of this host can control"
            " the server",
            hint="use a state_dir on another file system, or mount this one for its owner alone"
            " (umask=077)",
        )
        return state_dir
    link(entry, folder / SOCKET_NAME)
    return folder


def link(entry: Path, file: Path) -> None:
    """Let `entry` lead to `file`: by its content if the file system has no links."""
    try:
        entry.symlink_to(file)
    except OSError:
        entry.write_text(str(file), encoding="utf-8")


def _keeps_others_out(state_dir: Path) -> bool:
    """Whether what is created there can be for its owner alone."""
    if sys.platform == "win32" or _is_private(state_dir):
        return True
    try:
        probe = Path(tempfile.mkdtemp(prefix=".private-", dir=state_dir))
    except OSError:  # such as a full disk: it says nothing about permissions
        return True
    try:
        return _is_private(probe)
    finally:
        probe.rmdir()


def _is_private(folder: Path) -> bool:
    status = folder.stat()
    return not stat.S_IMODE(status.st_mode) & 0o077


def _folder_at_home(state_dir: Path) -> Path | None:
    """A folder for this state directory that is only for this user. None: there is none."""
    if in_container():
        return None
    name = hashlib.sha256(os.path.realpath(state_dir).encode()).hexdigest()[:16]
    for home in _homes():
        folder = home / "pyiscsi-target" / name
        with suppress(OSError):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if _is_private(folder) and folder.stat().st_uid == os.geteuid():
                return folder
    return None


def _homes() -> Iterator[Path]:
    """Folders for the state of programs: of the service (systemd.exec(5)), and of the user."""
    for variable in ("STATE_DIRECTORY", "XDG_STATE_HOME"):
        if path := os.environ.get(variable, "").partition(":")[0]:
            yield Path(path)
    if sys.platform != "win32":
        import pwd

        with suppress(KeyError):  # the user has no name, and no home
            yield Path(pwd.getpwuid(os.geteuid()).pw_dir, ".local", "state")
