"""The ways in which the server can do its I/O, for the fixture `io_engine`."""

import errno
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from unittest import mock

from pyiscsi_target.storage.file.engine.aio import AioContext
from pyiscsi_target.storage.file.freeze import probe as freeze
from tests.support.system import seccomp


def without_aio():
    """Use threads for everything, so that a test sees all calls of `os.pwritev` and `sync_file`."""
    return mock.patch.object(AioContext, "acquire", return_value=None)


@dataclass(frozen=True)
class Engine:
    """`command` is a prefix for the command line of a server process."""

    name: str
    command: tuple[str, ...] = ()
    has_aio: bool = True

    @contextmanager
    def selected(self):
        """Use the engine for the files that this process opens during the block."""
        with ExitStack() as patches:
            if self.command:
                denied = OSError(errno.EPERM, "denied")
                patches.enter_context(
                    mock.patch.object(freeze, "io_uring_probe", side_effect=denied)
                )
            if not self.has_aio:
                patches.enter_context(without_aio())
            yield


_FILTER = (sys.executable, "-I", seccomp.__file__)
ENGINES = (
    Engine("aio"),
    Engine("container", _FILTER),
    Engine("threads", (*_FILTER, "--deny-aio"), has_aio=False),
)
