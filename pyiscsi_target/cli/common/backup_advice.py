"""Keeps commands from advising a change of an image that `backup_guard` would refuse."""

from pathlib import Path

from ...util.errors import ExpectedError
from .backup_guard import reject_original


def why_unchangeable(image: Path) -> str | None:
    """Return the refusal, with its own advice, that a change of this image would get. Blocking."""
    try:
        reject_original(image)
    except ExpectedError as error:
        return str(error)
    return None
