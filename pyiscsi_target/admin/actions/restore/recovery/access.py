"""Reports in one error all files that a recovery cannot access, as after a change of user ID.

Root does not grant access to these files automatically, because their names come from a backup and
not from the command line. All functions block.
"""

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from .....backup.destination import backups_in, is_backup
from .....linux.access_remedies import to_take_over, user_name
from .....linux.accounts import has_own_access
from .....linux.debian_service import snapshots_of
from .....storage.base import StorageError
from .....storage.images.orphans import parents_of
from .....util.errors import ErrorKind, ExpectedError
from .....util.files import exists, if_visible
from .....util.os_errors import VOLUME, reason
from .....windows.errors import is_denial
from ...configs import listed


def require_readable(folder: Path, directories: Collection[Path]) -> None:
    """Raise ExpectedError unless `folder`'s backups and the image `directories` are readable."""
    needed = [folder] if is_backup(folder) else [folder, *directories]
    denied = [*_unlistable(needed)]
    backups = [] if denied else backups_in(folder)
    # A later backup that is denied is skipped like a damaged one, unless all of them are.
    backups = [backup for backup in backups if backup.manifest is not None] or backups
    why = backups[0].why_denied() if backups else None
    if why is not None:
        denied += _unlistable([backups[0].path])
    require_access(denied, [folder, *directories])
    if why is not None:
        raise ExpectedError(why).of_kind(ErrorKind.PERMISSION_DENIED)


def _unlistable(directories: Iterable[Path]) -> Iterator[Path]:
    """Yield the directories that cannot be listed because they belong to another user.

    Raises ExpectedError for an unlistable directory whose owner should not simply be changed, such
    as one that belongs to root.
    """
    for directory in directories:
        try:
            os.listdir(directory)
        except OSError as error:
            if not is_denial(error):
                continue
            if not _is_denied(directory, os.R_OK) or directory.stat().st_uid == 0:
                message = f"{directory}: {reason(error)}"
                raise ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED) from error
            yield directory


def denied_files(image: Path, *, writes: bool) -> Iterator[Path]:
    """Yield those of an image, its snapshots and its parents that the server may not access."""
    if _is_denied(image, os.R_OK | os.W_OK if writes else os.R_OK):
        yield image
    earlier = snapshots_of(image)
    with suppress(OSError, StorageError):
        earlier += parents_of(image)
    yield from (file for file in earlier if _is_denied(file, os.R_OK))


def _is_denied(path: Path, mode: int) -> bool:
    """Return whether access to an existing path is denied because another user owns it."""
    if sys.platform == "win32" or os.geteuid() == 0 or not if_visible(exists, path):
        return False
    return path.stat().st_uid != os.geteuid() and not has_own_access(path, mode)


def require_access(denied: Iterable[Path], directories: Collection[Path]) -> None:
    """Raise ExpectedError if any path is `denied`.

    The message suggests a command that takes ownership of those paths and of `directories`.
    """
    paths = [*dict.fromkeys(denied)]
    if not paths:
        return
    message = f"cannot restore, because the server has no access to {listed([*map(str, paths)])}"
    if sys.platform != "win32" and VOLUME not in os.environ:
        user = user_name(os.geteuid()) or str(os.geteuid())
        message += f"; {to_take_over(paths, directories, user)}"
    raise ExpectedError(message).of_kind(ErrorKind.PERMISSION_DENIED)
