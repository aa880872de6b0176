"""Tells the operator of problems, by the program that `on_problem` in the config names.

What happens within a few seconds is one message, and there is at most one a minute. So neither a
host that held many disks nor a stranger who tries to log in all night sends hundreds. The program
runs in a thread and for a limited time, so the server never waits for it.

Hosts choose their names. So a message is data for the program: its standard input is a mail, and
its environment has the same text for other uses. Nothing of it is an argument.
"""

import asyncio
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from functools import partial

from ...log import log_event
from ...util.printable import one_line
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..schema import Event
from .problem import Problem, summary

COLLECT_S = 5.0  # what follows within this time is in the same message
INTERVAL_S = 60.0  # between two messages
TIMEOUT_S = 60.0  # for the program
ENTRIES_MAX = 20  # in a message
KEPT_MAX = 1000  # problems that wait for the next message
_SUBJECT_LENGTH = 120
_OUTPUT_LENGTH = 500

_log = logging.getLogger(__name__)


class Messages:
    """Collects what there is to tell, and runs the program."""

    def __init__(self, program: Callable[[], Sequence[str]]) -> None:
        """`program`: gives it with its arguments, or nothing if nobody wants messages."""
        self._program = program
        self._begun: list[Problem] = []
        self._ended: list[Problem] = []
        self._takeovers: dict[tuple[str, str], list[str]] = {}  # disks by old and new owner
        self._has_news = asyncio.Event()
        self._processes: set[subprocess.Popen[bytes]] = set()

    def add(
        self, begun: Iterable[Problem], ended: Iterable[Problem], events: Iterable[Event]
    ) -> None:
        """`events`: what was logged meanwhile."""
        if not self._program():
            return
        for news, problems in ((self._begun, begun), (self._ended, ended)):
            news.extend(problems)
            del news[KEPT_MAX:]
        for event in events:
            if event["event"] == "failover":
                ends = str(event["from"]), str(event["to"])
                self._takeovers.setdefault(ends, []).append(f"disk {event['disk']}")
            elif event["event"] == "active" and event.get("instead_of"):
                ends = f"gateway {event['instead_of']}", f"Gateway {event['gateway']}"
                self._takeovers.setdefault(ends, []).append("all disks")
        if self._begun or self._ended or self._takeovers:
            self._has_news.set()

    async def run(self) -> None:
        """Tell of everything that is added, until cancelled."""
        try:
            while True:
                await self._has_news.wait()
                await asyncio.sleep(COLLECT_S)
                entries, program = self._take(), self._program()
                if program:
                    status, output = await self._tell(program, entries)
                    if status:
                        reason = f"{program[0]}: {output or f'exit status {status}'}"
                        log_event(_log, logging.WARNING, "not_told", reason=reason)
                await asyncio.sleep(INTERVAL_S)
        finally:
            for process in list(self._processes):
                _kill(process)

    async def answer_test(self, request: Json) -> Json:
        """Send a message now. Gives the exit `status` of the program, and its `output`.

        `program`: what the config has now. It only runs if the server has the same.
        """
        program = self._program()
        if [*program] != request["program"]:
            raise ControlError("on_problem has changed; reload the config, and try again")
        if not program:
            raise ControlError("the config has no on_problem; add it under [server]")
        text = "This is a test. The server can tell you of problems."
        status, output = await self._tell(program, [text])
        return {"status": status, "output": output}

    def _take(self) -> list[str]:
        """The entries of the next message."""
        entries = [
            f"{new} has taken over {', '.join(what[:ENTRIES_MAX])} from {old}."
            for (old, new), what in self._takeovers.items()
        ]
        for one in summary(self._begun):
            command = f"\n  {one_line(one.command)}" if one.command else ""
            entries.append(f"{one_line(one.text)} {one_line(one.remedy)}{command}")
        entries += [f"This has ended: {one_line(one.text)}" for one in summary(self._ended)]
        self._begun, self._ended, self._takeovers = [], [], {}
        self._has_news.clear()
        return entries

    async def _tell(self, program: Sequence[str], entries: Sequence[str]) -> tuple[int, str]:
        return await run_in_thread(partial(self._run, program, entries))

    def _run(self, program: Sequence[str], entries: Sequence[str]) -> tuple[int, str]:
        """The exit status, and what the program has printed. Blocking."""
        mail, text = _mail(entries)
        as_json = json.dumps({"text": text}, ensure_ascii=False)
        try:
            process = subprocess.Popen(
                program,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={**os.environ, "PROBLEM_TEXT": text, "PROBLEM_JSON": as_json},
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            return 127, one_line(error)
        self._processes.add(process)
        with process:
            try:
                output, _ = process.communicate(mail, TIMEOUT_S)
            except subprocess.TimeoutExpired:
                _kill(process)
                return 124, f"was ended, because it took longer than {TIMEOUT_S:.0f} s"
            finally:
                self._processes.discard(process)
        printed = one_line(output.decode(errors="replace").strip())
        return process.returncode, printed[-_OUTPUT_LENGTH:]


def _mail(entries: Sequence[str]) -> tuple[bytes, str]:
    """The message as a mail, and as text."""
    shown = [*entries[:ENTRIES_MAX]]
    if len(entries) > ENTRIES_MAX:
        shown.append(f"And {len(entries) - ENTRIES_MAX} more: see `pyiscsi-target status`.")
    host = socket.gethostname()
    first = one_line(entries[0].partition("\n")[0])
    if len(first) > _SUBJECT_LENGTH:
        first = f"{first[:_SUBJECT_LENGTH]}..."
    mail = EmailMessage(policy=SMTP)
    mail["Subject"] = f"{host}: {first}"
    mail["From"] = f"pyiscsi-target@{host}"
    mail["Date"] = formatdate(localtime=True)
    mail["Message-ID"] = make_msgid(domain=host)
    text = "\n\n".join(shown)
    mail.set_content(f"{text}\n")
    return mail.as_bytes(), f"{host}: {text}"


def _kill(process: subprocess.Popen[bytes]) -> None:
    """End the program and what it has started."""
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL)
