"""Start `pyiscsi-target` processes ten times faster, by forking a preloaded process.

They have the same interface as `subprocess.Popen`.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path

CONTEXT = get_context("forkserver") if hasattr(os, "fork") else get_context()
CONTEXT.set_forkserver_preload(["tests.support.servers.preload"])


def _run(arguments: list[str], folder: Path, env: dict[str, str], stderr: Connection) -> None:
    """Do what `python -m pyiscsi_target` does."""
    os.environ.clear()
    os.environ.update(env)
    os.chdir(folder)
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    os.dup2(stderr.fileno(), 2)
    stderr.close()
    sys.orig_argv = [sys.executable, "-m", "pyiscsi_target", *arguments]  # for restarts
    from pyiscsi_target.cli import main

    main(arguments, prog_name="pyiscsi-target")


class Forked:
    """A `pyiscsi-target` process. Its stderr is a pipe, and its stdout is discarded."""

    def __init__(self, arguments: Sequence[str], folder: Path, env: Mapping[str, str]) -> None:
        self._arguments = list(arguments)
        reader, writer = CONTEXT.Pipe(duplex=False)
        with reader, writer:
            started = (self._arguments, folder, dict(env), writer)
            self._process = CONTEXT.Process(target=_run, args=started, daemon=True)
            self._process.start()
            self.stderr = open(os.dup(reader.fileno()), errors="replace")  # noqa: SIM115
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout_s: float | None = None) -> int:
        self._process.join(timeout_s)
        if (status := self.poll()) is None:
            raise subprocess.TimeoutExpired(self._arguments, timeout_s or 0)
        return status

    def send_signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
