"""Reports in one error all that a recovery cannot access, as after a change of the user ID.

Root does not grant these files, because their names come from a backup and not from the command.
All functions block.
"""

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from ....backup.destination import backups_in, is_backup
from ....linux.access_remedies import to_take_over, user_name
from ....linux.accounts import has_own_access
from ....linux.debian_service import snapshots_of
from ....storage.base import StorageError
from ....storage.images.orphans import parents_of
from ....util.errors import ErrorKind, ExpectedError
from ....util.os_errors import VOLUME, reason
from ..configs import listed


def require_readable(folder: Path, directories: Collection[Path]) -> None:
    """Raise ExpectedError unless the backups in `folder` and the images can be listed."""
    needed = [folder] if is_backup(folder) else [folder, *directories]
    denied = [*_unlistable(needed)]
    backups = [] if denied else backups_in(folder)
    why = backups[0].why_denied() if backups else None
    if why is not None:
        denied += _unlistable([backups[0].path])
    require_access(denied, [folder, *directories])
    if why is not None:
        raise ExpectedError(why).of_kind(ErrorKind.PERMISSION_DENIED)


def _unlistable(directories: Iterable[Path]) -> Iterator[Path]:
    """Yield the directories in which data would be overlooked, because they are another user's.

    Raises ExpectedError for one that must not simply be taken over, such as a directory of root.
    """
    for directory in directories:
        try:
            os.listdir(directory)
        except PermissionError as error:
            if not _is_denied(directory, os.R_OK) or directory.stat().st_uid == 0:
                message = f"{directory}: {reason(error)}"
                raise ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED) from error
            yield directory
        except OSError:
            continue


def denied_files(image: Path, *, writes: bool) -> Iterator[Path]:
    """Yield the files of an image that the server cannot use."""
    if _is_denied(image, os.R_OK | os.W_OK if writes else os.R_OK):
        yield image
    earlier = snapshots_of(image)
    with suppress(OSError, StorageError):
        earlier += parents_of(image)
    yield from (file for file in earlier if _is_denied(file, os.R_OK))


def _is_denied(path: Path, mode: int) -> bool:
    """Return whether another user's file is the obstacle, and not its mode or its directory."""
    if sys.platform == "win32" or os.geteuid() == 0 or not os.path.exists(path):
        return False
    return path.stat().st_uid != os.geteuid() and not has_own_access(path, mode)


def require_access(denied: Iterable[Path], directories: Collection[Path]) -> None:
    """Raise ExpectedError if any path is `denied`, with a command that covers `directories` too."""
    paths = [*dict.fromkeys(denied)]
    if not paths:
        return
    message = (
        f"nothing was restored, because the server has no access to {listed([*map(str, paths)])}"
    )
    if sys.platform != "win32" and VOLUME not in os.environ:
        user = user_name(os.geteuid()) or str(os.geteuid())
        message += f"; {to_take_over(paths, directories, user)}"
    raise ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)
