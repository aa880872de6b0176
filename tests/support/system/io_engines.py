"""The ways in which the server can do its I/O, for the fixture `io_engine`.

  aio        direct AIO writes, and group commit with AIO syncs
  fallbacks  blocking direct writes, as on busy CPUs; range syncs; no io_uring, as in a container
  threads    no AIO: group commit with one call in a thread for each write and sync

`python -m tests.support.system.io_engines PYTHON -m MODULE...` runs a module with "fallbacks".
"""

import errno
import runpy
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from unittest import mock

from pyiscsi_target.storage.file.engine import direct_io, flushes
from pyiscsi_target.storage.file.engine.aio import AioContext
from pyiscsi_target.storage.file.engine.late_completions import LateCompletions
from pyiscsi_target.storage.file.freeze import probe
from tests.support.system.seccomp import denying


def without_aio():
    """Use threads for everything, so that a test sees all calls of `os.pwritev` and `sync_file`."""
    return mock.patch.object(AioContext, "acquire", return_value=None)


@contextmanager
def _with_fallbacks():
    with (
        mock.patch.object(probe, "io_uring_probe", side_effect=OSError(errno.EPERM, "denied")),
        mock.patch.object(LateCompletions, "prefers_thread", return_value=True),
        mock.patch.object(direct_io, "DEEP_BATCHES", 0),
        mock.patch.object(flushes, "LITTLE_BYTES", 0),
    ):
        yield


@dataclass(frozen=True)
class Engine:
    """One engine, for this process and for server processes."""

    name: str
    selected: Callable[[], AbstractContextManager[object]] = nullcontext
    """Use the engine for the files that this process opens during the block."""
    command: tuple[str, ...] = ()
    """A prefix for the command line of a server process."""


ENGINES = (
    Engine("aio"),
    Engine("fallbacks", _with_fallbacks, (*denying(), sys.executable, "-m", __name__)),
    Engine("threads", without_aio, denying(["io_setup"])),
)

if __name__ == "__main__":
    del sys.argv[:3]
    with _with_fallbacks():
        runpy.run_module(sys.argv[0], run_name="__main__")
