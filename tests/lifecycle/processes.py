"""Start, pause and observe processes through `launcher.py`."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from tests.support.surroundings.fixed_machine import child_environment

TIMEOUT_S = 180  # only a hang takes this long, even on a busy machine

Json = dict[str, Any]


class Violation(Exception):
    """The product has broken a rule. `rule` is the same for all occurrences of one bug."""

    def __init__(self, rule: str, details: object = "") -> None:
        super().__init__(f"{rule}: {details}")
        self.rule = rule


def require(condition: object, rule: str, details: object = "") -> None:
    if not condition:
        raise Violation(rule, details)


async def in_time[T](awaitable: Awaitable[T], what: str) -> T:
    try:
        return await asyncio.wait_for(awaitable, TIMEOUT_S)
    except TimeoutError:
        raise Violation("nothing hangs", what) from None


async def until(condition: Callable[[], object], what: str) -> None:
    async def poll() -> None:
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    await in_time(poll(), what)


class Process:
    """A server or a command."""

    def __init__(self, arguments: Sequence[str], prefix: Path, stdin: str) -> None:
        self.arguments, self._prefix = arguments, prefix
        self.pid = 0
        self.status: int | None = None
        self.is_paused = False
        self.is_disturbed = False  # by a signal, or by the death of its server
        self._is_released = False
        self._changed = asyncio.Event()
        for suffix in (".out", ".err"):
            prefix.with_suffix(suffix).touch()
        prefix.with_suffix(".countdown").write_bytes(bytes(8))
        prefix.with_suffix(".in").write_text(stdin)

    @property
    def stdout(self) -> str:
        return self._prefix.with_suffix(".out").read_text(errors="replace")

    @property
    def stderr(self) -> str:
        return self._prefix.with_suffix(".err").read_text(errors="replace")

    @property
    def result(self) -> Json:
        """The output of `--json`, or nothing if there is none."""
        try:
            return json.loads(self.stdout)
        except ValueError:
            return {}

    @property
    def is_paused_in_action(self) -> bool:
        """Whether it is paused in the middle of its action's work."""
        return self.is_paused and any(self._prefix.with_suffix(".countdown").read_bytes()[4:])

    @property
    def is_busy(self) -> bool:
        """Whether one of its threads is running, or is waiting for a CPU or a drive."""
        with contextlib.suppress(OSError):
            files = Path(f"/proc/{self.pid}/task").glob("*/stat")
            return any(file.read_text().rpartition(") ")[2][0] in "RD" for file in files)
        return False

    def pause_after(self, effects: int) -> int:
        """Make the process pause before its nth next effect, or never. Returns the old count."""
        self._is_released = False
        with open(self._prefix.with_suffix(".countdown"), "r+b", buffering=0) as file:
            old = os.pread(file.fileno(), 4, 0)
            file.write(effects.to_bytes(4, sys.byteorder))
        return int.from_bytes(old, sys.byteorder)

    async def release(self) -> None:
        """Let a process that is counting its effects run to its end."""
        if not self.pause_after(0):  # it has counted down, so it is paused or about to be
            await self.paused_or_ended()
        self._is_released = True  # it may have counted down just as the count was replaced
        if self.is_paused:
            self.resume()

    def changed(self, status: int | None) -> None:
        self.status, self.is_paused = status, status is None
        if self.is_paused and self._is_released:
            self.resume()
        self._changed.set()

    def send(self, number: int) -> None:
        if self.status is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def resume(self) -> None:
        self.is_paused = False
        self.send(signal.SIGCONT)

    async def paused_or_ended(self) -> None:
        while self.status is None and not self.is_paused:
            self._changed.clear()
            await in_time(self._changed.wait(), " ".join(self.arguments))

    async def wait(self) -> int:
        while self.status is None:
            if self.is_paused:
                self.resume()
            await self.paused_or_ended()
        return self.status

    async def kill(self) -> None:
        self.send(signal.SIGKILL)
        await self.wait()


class Launcher:
    """Runs the commands of one checkout."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.actions: dict[str, dict[str, Json]] = {}
        """The fields of each action."""
        self._process = process
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        self._requesting = asyncio.Lock()
        self._children: dict[int, Process] = {}
        self._early: dict[int, list[int | None]] = defaultdict(list)
        self._numbers = count()

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            message = json.loads(line)
            if "response" in message:
                self._responses.put_nowait(message["response"])
            else:
                self._early[message["pid"]].append(message["status"])
                self._deliver(message["pid"])
        self._responses.put_nowait(EOFError("the launcher has exited"))

    def _deliver(self, pid: int) -> None:
        for status in self._early.pop(pid, ()) if pid in self._children else ():
            self._children[pid].changed(status)
            if status is not None:
                del self._children[pid]

    async def _response(self) -> Any:
        if isinstance(response := await self._responses.get(), Exception):
            raise response
        return response

    async def _ask(self, **request: object) -> Any:
        assert self._process.stdin is not None
        async with self._requesting:
            self._process.stdin.write(json.dumps(request, default=str).encode())
            return await self._response()

    async def command_line(self, action: str, fields: Json, config: Path) -> tuple[list[str], str]:
        """Return the arguments and the input of an action's command. Raises ValueError."""
        if (found := await self._ask(action=action, fields=fields, config=config)) is None:
            raise ValueError(f"invalid fields for {action}: {fields}")
        return found

    async def parse(self, words: Sequence[str]) -> tuple[str, Json] | None:
        """Return the action and the fields of a command line, if it is that of an action."""
        return await self._ask(words=words)

    async def start(
        self,
        arguments: Sequence[str],
        directory: Path,
        *,
        pause_after: int = 0,
        stdin: str = "",
        repeats: bool = False,
        **settings: object,
    ) -> Process:
        """Start a process in `directory`, whose subdirectory `output` receives its output.

        With `repeats`, it pauses after the command, and runs it again whenever it is resumed.
        """
        prefix = directory / "output" / str(next(self._numbers))
        child = Process(arguments, prefix, stdin)
        child.pause_after(pause_after)
        child.pid = await self._ask(
            arguments=arguments, prefix=prefix, directory=directory, repeats=repeats, **settings
        )
        self._children[child.pid] = child
        self._deliver(child.pid)
        return child

    async def kill_all(self) -> None:
        for child in [*self._children.values()]:
            await child.kill()


@contextlib.asynccontextmanager
async def launching(checkout: Path) -> AsyncIterator[Launcher]:
    """Start a launcher for a checkout, on the Python of its `.venv` if it has one."""
    python = checkout / ".venv/bin/python"
    if not python.exists():
        python = Path(sys.executable)
    environment = child_environment({"PYTHONPATH": str(checkout), "GLIBC_TUNABLES": ""})
    process = await asyncio.create_subprocess_exec(
        python,
        *("-P", Path(__file__).with_name("launcher.py")),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env=environment,
        limit=1 << 20,
    )
    launcher = Launcher(process)
    reader = asyncio.create_task(launcher._read())
    try:
        launcher.actions = await launcher._response()
        yield launcher
    finally:
        assert process.stdin is not None
        process.stdin.close()
        await process.wait()
        await reader
