"""Keeps commands from advising a change of an image that `backup_guard` would refuse."""

from pathlib import Path

from ...util.errors import ExpectedError
from .backup_guard import reject_original


def why_unchangeable(image: Path) -> str | None:
    """Return the error message with which a change to this image would be rejected. Blocking.

    Returns None unless the image is in an original backup.
    """
    try:
        reject_original(image)
    except ExpectedError as error:
        return str(error)
    return None
