"""Fails some file calls of the test's own process, as a share does that has lost its server."""

import builtins
import errno
import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from math import inf
from pathlib import Path

import pytest

from pyiscsi_target.util.errors import ExpectedError

REASON = os.strerror(errno.EHOSTDOWN)
LOOKUPS = "stat lstat open scandir listdir readlink"


@contextmanager
def failing(
    path: Path,
    calls: str = LOOKUPS,
    *,
    name: str = "*",
    after: int = 0,
    times: float = inf,
    number: int = errno.EHOSTDOWN,
) -> Iterator[None]:
    """Fail these functions of `os` for a path and whatever is below it, always or a few `times`.

    `name` is a pattern for the names of the files that fail. The first `after` calls succeed.
    """
    attempts = count()

    def is_hit(file) -> bool:
        if isinstance(file, int):
            return False
        called = Path(os.fsdecode(file))
        return called.is_relative_to(path) and called.match(name)

    def wrap(native):
        def call(file=".", *arguments, **options):
            if is_hit(file) and after <= next(attempts) < after + times:
                raise OSError(number, os.strerror(number), os.fspath(file))
            return native(file, *arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for call in calls.split():
            for module in (os, io, builtins) if call == "open" else (os,):
                patch.setattr(module, call, wrap(getattr(module, call)))
        yield


def raises_drive_error():
    """Like `pytest.raises`, for the error of `failing`, however it has been wrapped."""
    return pytest.raises((OSError, ExpectedError), match=REASON)
