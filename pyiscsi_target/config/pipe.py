"""Configs that are read from a pipe, as with `serve <(envsubst < lab.tmpl)`."""

import errno
import os
import select
from functools import cache
from pathlib import Path

TIMEOUT_S = 30.0


def is_pipe(path: Path) -> bool:
    return path.is_fifo()


def base_dir_of(config: Path) -> Path:
    """Return the base directory for a config's relative paths: for a pipe, the current one."""
    return Path.cwd() if is_pipe(config) else config.absolute().parent


@cache
def read_pipe(path: Path, max_bytes: int) -> bytes:
    """Read a pipe, and cache the content because it can be read only once. Raises OSError.

    Waits up to `TIMEOUT_S` for the writer to start.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    with open(descriptor, "rb") as file:
        if not select.select([file], [], [], TIMEOUT_S)[0]:
            raise TimeoutError(errno.ETIMEDOUT, "nothing was written to this pipe", str(path))
        os.set_blocking(descriptor, True)
        return file.read(max_bytes)
