"""Runs one backup job in a low-priority child process, `admin.actions.backups.job_worker`.

The child reads a `Run` from its standard input, and writes `RunProgress` lines and then a
`RunResult` to its standard output. It exits when that input is closed, so it never outlives the
server, even one that was killed.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Event
from typing import Any, Literal

from pydantic import BaseModel

from ...util.os_errors import reason
from ...util.threads import run_in_thread
from ..control.schema import ProgressReport

NICENESS = 10  # Linux also derives the I/O priority from it

_WORKER = f"{__package__.rpartition('.')[0]}.actions.backups.job_worker"


class Run(BaseModel):
    """One run of a job, with the settings that the server has loaded."""

    config_file: str
    state_dir: str
    destination: str
    format: Literal["raw", "vhdx"] | None
    keep: int | None
    verify: bool


class RunProgress(BaseModel):
    """The progress of a run."""

    progress: ProgressReport


class RunResult(BaseModel):
    """The result of a run. A child that exits without reporting one has failed."""

    errors: list[str]
    output: list[str] = []
    verified: bool = False


async def run_in_process(run: Run, on_progress: Callable[[ProgressReport], None]) -> RunResult:
    """Run a job and return its result. Cancellation kills the process.

    `on_progress` is called in another thread.
    """
    child = _Child()
    try:
        return await run_in_thread(partial(child.run, run, on_progress))
    finally:
        child.kill()


class _Child:
    """A process that one thread runs and another may kill, even before it has started."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = Event()

    def kill(self) -> None:
        self._killed.set()
        if self._process is not None:
            with suppress(OSError):
                self._process.kill()

    def run(self, run: Run, on_progress: Callable[[ProgressReport], None]) -> RunResult:
        # -P: do not import from the current directory. The Windows service runs with -I.
        command = [sys.executable, "-I" if sys.flags.isolated else "-P", "-m", _WORKER]
        try:
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **_options()
            )
        except OSError as error:
            return RunResult(errors=[f"its process could not be started: {reason(error)}"])
        assert process.stdin is not None
        assert process.stdout is not None
        self._process, line = process, b""
        with suppress(OSError), process:  # the pipe breaks if the child has already exited
            _lower_priority(process.pid)
            if not self._killed.is_set():
                process.stdin.write(encode(run))
                process.stdin.flush()
                while (progress := _progress_in(line := process.stdout.readline())) is not None:
                    on_progress(progress)
        try:
            return RunResult.model_validate(json.loads(line))
        except ValueError:
            status = process.wait()
            how = (
                f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
            )
            return RunResult(errors=[f"its process {how} before it had finished"])


def _progress_in(line: bytes) -> ProgressReport | None:
    try:
        return RunProgress.model_validate_json(line).progress
    except ValueError:
        return None


def encode(message: BaseModel) -> bytes:
    """Return a message as one line. Unlike pydantic, `json` accepts names that are not Unicode."""
    return json.dumps(message.model_dump()).encode() + b"\n"


def _options() -> dict[str, Any]:
    """Return Popen options for a new process group, so that Ctrl-C reaches only the server."""
    if sys.platform == "win32":
        flags = subprocess.CREATE_NEW_PROCESS_GROUP | subprocess.BELOW_NORMAL_PRIORITY_CLASS
        return {"creationflags": flags}
    return {"process_group": 0}


def _lower_priority(pid: int) -> None:
    if sys.platform != "win32" and hasattr(os, "setpriority"):
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + NICENESS)
