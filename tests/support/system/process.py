"""Run programs, and wait for lines of their output.

Every child process is stopped by its PID, even if the test fails.
"""

import contextlib
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import pytest

from tests.support.frontends.advice import assert_advice_works
from tests.support.servers.forked import Forked
from tests.support.surroundings.fixed_machine import child_environment

NOT_INSTALLED = "is not installed"
NO_HISTORY = "needs git and a complete clone, whose history has the earlier releases"
CONDA_TOOLS = Path(__file__).resolve().parents[3] / ".venv/conda/bin"


def missing_tool(name: str) -> NoReturn:
    """Skip the test. With `--require-tools`, `conftest.py` makes this a failure."""
    pytest.skip(f"{name} {NOT_INSTALLED}")


def tool(name: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    directories = [os.environ.get("PATH", ""), "/usr/sbin", "/sbin", str(CONDA_TOOLS)]
    path = shutil.which(name, path=os.pathsep.join(directories))
    if path is None:
        missing_tool(name)
    if name in ("qemu-img", "qemu-io") and not _qemu_has_iscsi():
        missing_tool("QEMU's iSCSI driver")
    return path


@functools.cache
def _qemu_has_iscsi() -> bool:
    """Distributions package the driver separately. It rejects this URL without connecting."""
    done = subprocess.run(["qemu-img", "info", "iscsi://"], capture_output=True, check=False)
    return b"Unknown protocol" not in done.stderr and b"Unknown driver" not in done.stderr


def run_tool(
    command: Sequence[str | Path],
    *,
    timeout_s: float = 60,
    check: bool = True,
    env: Mapping[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a program to completion. With `check`, a failure raises an error with its output."""
    done = subprocess.run(
        [tool(str(command[0])), *map(str, command[1:])],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=timeout_s,
        env=child_environment(env or {}),
        check=False,
    )
    if check and done.returncode != 0:
        raise AssertionError(
            f"{' '.join(map(str, command))}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        )
    is_this_program = [*command[:3]] == [sys.executable, "-m", "pyiscsi_target"] and not env
    if is_this_program and done.returncode != 0:
        assert_advice_works([*map(str, command[3:])], done.stdout + done.stderr)
    return done


class Child:
    """A running program. `lines` has its standard error, and with `merge` all of its output."""

    alive: ClassVar[set[int]] = set()

    def __init__(
        self,
        command: Sequence[str | Path],
        *,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
        merge: bool = False,
        is_forked: bool = False,
    ) -> None:
        """Start the program. With `is_forked`, `command` is the arguments of `pyiscsi-target`."""
        self.command = [str(part) for part in command]
        self.lines: list[str] = []
        self._changed = threading.Condition()
        self._ended = False
        env = child_environment(env or {})
        self._process: Any = (
            Forked(self.command, cwd or Path.cwd(), env)
            if is_forked
            else subprocess.Popen(
                self.command,
                cwd=cwd,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if merge else subprocess.DEVNULL,
                stderr=subprocess.STDOUT if merge else subprocess.PIPE,
                text=True,
                errors="replace",
            )
        )
        stream = self._process.stdout if merge else self._process.stderr
        assert stream is not None
        self._stream = stream
        self.pid = self._process.pid
        self.alive.add(self.pid)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self._stream:
            with self._changed:
                self.lines.append(line.rstrip("\n"))
                self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    @property
    def output(self) -> str:
        return "\n".join(self.lines)

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def matches(self, pattern: str) -> list[re.Match[str]]:
        """Return a match for each line so far that contains the pattern."""
        return [match for line in list(self.lines) if (match := re.search(pattern, line))]

    def wait_for_line(self, pattern: str, *, nth: int = 1, timeout_s: float = 30) -> re.Match[str]:
        """Wait for a line that contains the pattern, or for the `nth` such line.

        Raises if the program ends without it.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: len(self.matches(pattern)) >= nth or self._ended, timeout_s
            )
            if len(found := self.matches(pattern)) >= nth:
                return found[nth - 1]
        state = "ended" if self._ended else f"did not print it within {timeout_s} s"
        raise AssertionError(f"{self.command[:4]} {state}; wanted {pattern!r}:\n{self.output}")

    def send_signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def wait(self, *, timeout_s: float = 30) -> int:
        """Wait until the program ends. Return its exit status."""
        status = self._process.wait(timeout_s)
        self._reader.join(timeout_s)
        self._stream.close()
        self.alive.discard(self.pid)
        return status

    def kill(self) -> int:
        """Send SIGKILL, and wait."""
        self._process.kill()
        return self.wait()

    def stop(self, *, timeout_s: float = 20) -> int:
        """Send SIGTERM, and SIGKILL after the timeout. Return the exit status."""
        self._process.terminate()
        try:
            return self.wait(timeout_s=timeout_s)
        except subprocess.TimeoutExpired:
            return self.kill()


@contextlib.contextmanager
def child(
    command: Sequence[str | Path], *, cwd: Path | None = None, **options: Any
) -> Iterator[Child]:
    """Run a `Child` during the block, and kill it at the end if it is still running."""
    process = Child(command, cwd=cwd, **options)
    try:
        yield process
    finally:
        if process.running:
            process.kill()
        else:
            process.wait()
