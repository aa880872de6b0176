"""`serve --ready-file`: a file from which scripts learn that the server is ready, and its URLs."""

import errno
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile

from ...admin.overview import Overview
from ...app import StartError


def require_writable(path: Path | None) -> None:
    """Raise StartError if the file could not be created, before the server opens its ports."""
    if path is None:
        return
    try:
        if path.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        TemporaryFile(dir=path.parent).close()
    except OSError as error:
        raise StartError(f"--ready-file {path}: {error.strerror}") from error


@contextmanager
def ready_file(path: Path | None, overview: Overview, web: str | None) -> Iterator[None]:
    """Create the file atomically, and delete it when the block ends. Raises OSError.

    `web` is the URL of the web UI.
    """
    if path is None:
        yield
        return
    content = {
        "pid": os.getpid(),
        "portals": overview.portals,
        "urls": overview.urls,
        "web": web,
    }
    text = json.dumps(content, indent=2) + "\n"
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        temporary.unlink(missing_ok=True)  # in /tmp it may be another user's symbolic link
        with open(temporary, "x", encoding="utf-8") as file:
            file.write(text)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    try:
        yield
    finally:
        with suppress(OSError):
            if path.read_text(encoding="utf-8") == text:  # no other server has replaced it
                path.unlink()
