"""Sends alert notifications through the program configured as `on_problem`.

Alerts that arrive within a few seconds share one notification, and at most one is sent per minute,
so neither a node with many disks nor repeated denied logins cause a flood. A failed notification is
retried with exponential backoff. The program runs in a thread with a timeout, so the server never
waits for it.

Notifications contain names that initiators choose. They are therefore passed as data, never as
arguments: as an email on standard input, and as text in the environment.
"""

import asyncio
import json
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from functools import partial
from threading import Thread

from ...log import log_event
from ...util.printable import one_line
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.requests import NotifyRequest
from ..control.schema import Event
from .problem import Problem, summary

COLLECT_S = 5.0  # alerts within this time share a notification
INTERVAL_S = 60.0  # minimum time between two notifications
RETRY_MAX_S = 3600.0
TIMEOUT_S = 60.0  # for the program
ENTRIES_MAX = 20  # per notification
KEPT_MAX = 1000  # alerts that wait for the next notification
_SUBJECT_LENGTH = 120
_OUTPUT_LENGTH = 500
_OUTPUT_GRACE_S = 1.0  # after the program exits; a background child may keep its pipe open
_DOMAIN = re.compile(r"[\w-]+(\.[\w-]+)*")
_FAILED = "notification_failed"

_log = logging.getLogger(__name__)


class Notifier:
    """Collects new and resolved alerts, and runs the notification program."""

    def __init__(self, program: Callable[[], Sequence[str]]) -> None:
        """`program` returns the current command line, which is empty if none is configured."""
        self._program = program
        self._begun: list[Problem] = []
        self._ended: list[Problem] = []
        self._takeovers: dict[tuple[str, str], list[str]] = {}  # disks by old and new owner
        self._pending = asyncio.Event()
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._undelivered: list[str] = []  # entries of failed notifications, newest first
        self._failure = ""  # why they are undelivered
        self._backoff_s: float | None = None

    def add(
        self, begun: Iterable[Problem], ended: Iterable[Problem], events: Iterable[Event]
    ) -> None:
        """Queue alerts that began or ended, and the failovers among the new log `events`."""
        if not self._program():
            return
        for queue, problems in ((self._begun, begun), (self._ended, ended)):
            queue.extend(one for one in problems if one.kind != _FAILED)
            del queue[KEPT_MAX:]
        for event in events:
            if event["event"] == "failover":
                ends = str(event["from"]), str(event["to"])
                self._takeovers.setdefault(ends, []).append(f'disk "{event["disk"]}"')
            elif event["event"] == "active" and event.get("instead_of"):
                ends = f'gateway "{event["instead_of"]}"', f'Gateway "{event["gateway"]}"'
                self._takeovers.setdefault(ends, []).append("all disks")
        if self._begun or self._ended or self._takeovers:
            self._pending.set()

    def problems(self, test_command: str) -> Iterator[Problem]:
        """Yield an alert while notifications cannot be delivered."""
        if self._undelivered and self._program():
            yield Problem(
                _FAILED,
                f"Notifications cannot be delivered: {self._failure.removesuffix('.')}.",
                "The server keeps retrying. Fix the on_problem program, then test it:",
                test_command,
            )

    async def run(self) -> None:
        """Deliver notifications until cancelled."""
        try:
            await periodically(self._deliver, lambda: self._backoff_s, wake=self._pending)
        finally:
            for process in list(self._processes):
                _kill(process)

    async def _deliver(self) -> None:
        await asyncio.sleep(COLLECT_S)
        new, program = self._take(), self._program()
        entries = [*new, *self._undelivered] if program else []
        status, output = await self._send(program, entries) if entries else (0, "")
        if status:
            # A command line written as one string may contain a webhook URL.
            name = program[0].partition(" ")[0]
            self._failure = f"{name}: {output or f'exit status {status}'}"
            log_event(_log, logging.WARNING, "not_told", reason=self._failure)
            since = time.strftime("%Y-%m-%d %H:%M %Z")
            self._undelivered[:0] = [f"Delayed since {since}: {entry}" for entry in new]
            del self._undelivered[KEPT_MAX:]
            last_s = self._backoff_s
            self._backoff_s = 0.0 if last_s is None else min(2 * last_s + INTERVAL_S, RETRY_MAX_S)
        else:
            self._undelivered, self._backoff_s = [], None
        await asyncio.sleep(INTERVAL_S)

    async def answer_test(self, request: NotifyRequest) -> Json:
        """Send a test notification, and return the program's exit `status` and `output`."""
        program = self._program()
        if [*program] != request.program:
            raise ControlError("on_problem has changed; reload the config and try again")
        if not program:
            raise ControlError("on_problem is not set; add it under [server]")
        status, output = await self._send(program, ["This is a test. Notifications are working."])
        if not status and self._undelivered:
            self._pending.set()
        return {"status": status, "output": output}

    def _take(self) -> list[str]:
        """Empty the queues, and return their content as the entries of a notification."""
        entries = [
            f"{new} has taken over {', '.join(what[:ENTRIES_MAX])} from {old}."
            for (old, new), what in self._takeovers.items()
        ]
        for one in summary(self._begun):
            command = f"\n  {one_line(one.command)}" if one.command else ""
            entries.append(f"{one_line(one.text)} {one_line(one.remedy)}{command}")
        entries += [f"Resolved: {one_line(one.text)}" for one in summary(self._ended)]
        self._begun, self._ended, self._takeovers = [], [], {}
        self._pending.clear()
        return entries

    async def _send(self, program: Sequence[str], entries: Sequence[str]) -> tuple[int, str]:
        try:
            return await run_in_thread(partial(self._run, program, entries))
        except Exception as error:  # whatever the cause, the notification must be retried
            return 126, one_line(f"{type(error).__name__}: {error}")

    def _run(self, program: Sequence[str], entries: Sequence[str]) -> tuple[int, str]:
        """Run the program, and return its exit status and the end of its output. Blocking."""
        mail, text = _mail(entries)
        try:
            process = subprocess.Popen(
                program,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={**os.environ, **_variables(text)},
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            return 127, one_line(getattr(error, "strerror", None) or error)
        self._processes.add(process)
        output = bytearray()
        try:
            pipes = Thread(target=_communicate, args=(process, mail, output), daemon=True)
            pipes.start()
            process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return 124, f"was terminated because it took longer than {TIMEOUT_S:.0f} s"
        finally:
            if process.returncode is None:
                _kill(process)
                process.wait()
            self._processes.discard(process)
        pipes.join(_OUTPUT_GRACE_S)
        printed = one_line(_decode(bytes(output)).strip())
        return process.returncode, printed[-_OUTPUT_LENGTH:]


def _decode(output: bytes) -> str:
    """Decode a program's output. Windows' console programs write it in the OEM code page."""
    try:
        return output.decode()
    except UnicodeDecodeError:
        return output.decode("oem" if sys.platform == "win32" else "utf-8", "replace")


def _communicate(process: subprocess.Popen[bytes], mail: bytes, output: bytearray) -> None:
    """Write the program's input, then collect the end of its output until the pipe closes.

    Background children inherit the pipe. It stays open for them, or they would get SIGPIPE.
    """
    assert process.stdin is not None
    assert process.stdout is not None
    with suppress(OSError), process.stdin:  # the program need not read its input
        process.stdin.write(mail)
    with process.stdout:
        while part := os.read(process.stdout.fileno(), 65536):
            output += part
            del output[: -4 * _OUTPUT_LENGTH]


def _mail(entries: Sequence[str]) -> tuple[bytes, str]:
    """Format a notification as an email and as plain text."""
    shown = [*entries[:ENTRIES_MAX]]
    if len(entries) > ENTRIES_MAX:
        shown.append(f"And {len(entries) - ENTRIES_MAX} more: see `pyiscsi-target status`.")
    host, domain = one_line(socket.gethostname()), _mail_domain(socket.gethostname())
    first = one_line(entries[0].partition("\n")[0])
    if len(first) > _SUBJECT_LENGTH:
        first = f"{first[:_SUBJECT_LENGTH]}..."
    mail = EmailMessage(policy=SMTP)
    mail["Subject"] = f"{host}: {first}"
    mail["From"] = f"pyiscsi-target@{domain}"
    mail["Date"] = formatdate(localtime=True)
    mail["Message-ID"] = make_msgid(domain=domain)
    text = "\n\n".join(shown)
    mail.set_content(f"{text}\n")
    return mail.as_bytes(), f"{host}: {text}"


def _mail_domain(host: str) -> str:
    """Return the host name in the form that an email address requires, if it has one."""
    with suppress(UnicodeError):
        if _DOMAIN.fullmatch(domain := host.encode("idna").decode()):
            return domain
    return "localhost"


def _variables(text: str) -> dict[str, str]:
    """Return the program's environment variables, escaping what the locale cannot encode."""
    encoding = sys.getfilesystemencoding()
    encodable = text.encode(encoding, "backslashreplace").decode(encoding)
    as_json = json.dumps({"text": text}, ensure_ascii=encodable != text)
    return {"PROBLEM_TEXT": encodable, "PROBLEM_JSON": as_json}


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the program and its children."""
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL)
