"""Explains why a file cannot be opened, with hints for containers and services."""

import errno
import os
import sys
from pathlib import Path

from .similar_names import SimilarNames

VOLUME = "PYISCSI_TARGET_VOLUME"  # set by the Dockerfile: the mount point of the data directory


def reason(error: OSError) -> str:
    """Describe an error, with a hint if a volume is not mounted or belongs to another user."""
    text = error.strerror or (os.strerror(error.errno) if error.errno else str(error))
    if error.errno not in (errno.ENOENT, errno.EACCES, errno.EROFS) or not error.filename:
        return text
    volume = os.environ.get(VOLUME)
    if volume and not os.path.ismount(volume):
        return f"{text}; no volume is mounted: use `docker run --volume DIRECTORY:{volume}`"
    if error.errno == errno.ENOENT:
        similar = next(SimilarNames().of(Path(os.fsdecode(error.filename))), None)
        return text if similar is None else f"{text}, but there is {str(similar)!r}"
    return text + (_other_owner(error.filename) if error.errno == errno.EACCES else "")


def _other_owner(filename: str | bytes) -> str:
    if sys.platform == "win32":
        return ""
    path = Path(os.fsdecode(filename)).absolute()
    # If the file is missing, the nearest existing directory determines access.
    nearest = next(one for one in (path, *path.parents) if os.access(one, os.F_OK))
    own, owner = os.getuid(), nearest.stat().st_uid
    if own == owner:
        return ""
    return (
        f"; {nearest} belongs to user {owner}, but this program runs as user {own}:"
        f" run it as user {owner}, or change the owner"
    )
