"""Sends alerts to the config's notifications and to its `on_problem` program.

Alerts that arrive within a few seconds share one notification, and at most one is sent per minute,
so neither a node with many disks nor repeated denied logins cause a flood. A failed notification is
retried with exponential backoff, only for the recipients that have not received it. Deliveries run
in threads with a timeout, so the server never waits for them.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from ...config.model import Config
from ...log import log_event
from ...util.printable import one_line
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.command_line import command_line
from ..control.requests import NotificationRequest, NotifyRequest
from ..control.schema import Event, NotificationReport
from .delivery import ENTRIES_MAX, Delivery, digest_of
from .problem import Problem, summary

COLLECT_S = 5.0  # alerts within this time share a notification
INTERVAL_S = 60.0  # minimum time between two notifications
RETRY_MAX_S = 3600.0
KEPT_MAX = 1000  # alerts that wait for the next notification
_FAILED = "notification_failed"
_PROGRAM = ""  # the name of `on_problem` among the recipients
_TEST = ["This is a test. Notifications are working."]

_Send = Callable[[Sequence[str]], tuple[int, str]]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Backlog:
    """What one recipient has not received, and why."""

    entries: list[str]  # newest first
    failure: str


class Notifier:
    """Collects new and resolved alerts, and sends them to all recipients."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self._delivery = Delivery()
        self._begun: list[Problem] = []
        self._ended: list[Problem] = []
        self._takeovers: dict[tuple[str, str], list[str]] = {}  # disks by old and new owner
        self._pending = asyncio.Event()
        self._backlogs: dict[str, _Backlog] = {}  # by recipient
        self._backoff_s: float | None = None

    def add(
        self, begun: Iterable[Problem], ended: Iterable[Problem], events: Iterable[Event]
    ) -> None:
        """Queue alerts that began or ended, and the failovers among the new log `events`."""
        config = self._config()
        if not (names := {*config.notifications, *[_PROGRAM] * bool(config.server.on_problem)}):
            return
        for queue, problems in ((self._begun, begun), (self._ended, ended)):
            queue.extend(one for one in problems if one.kind != _FAILED or names - {one.cause})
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

    def problems(self, config_file: str) -> Iterator[Problem]:
        """Yield an alert for each recipient to which notifications cannot be delivered."""
        for name in self._recipients() if self._backlogs else ():
            if name not in self._backlogs:
                continue
            failure = self._backlogs[name].failure.removesuffix(".")
            if name == _PROGRAM:
                text, remedy = "Notifications cannot be delivered", "Fix the on_problem program"
            else:
                text = f'Notification "{name}" cannot be delivered'
                remedy = "Check the service and the URL"
            yield Problem(
                _FAILED,
                f"{text}: {failure}.",
                f"The server keeps retrying. {remedy}, then test it:",
                command_line("notify", config_file, *(("--name", name) if name else ())),
                cause=name,
            )

    def report(self) -> list[NotificationReport]:
        """Describe the config's notifications, without their URLs."""
        failures = {name: backlog.failure for name, backlog in self._backlogs.items()}
        return [
            {"name": name, "service": one.recipient.service.name, "error": failures.get(name)}
            for name, one in self._config().notifications.items()
        ]

    async def run(self) -> None:
        """Deliver notifications until cancelled."""
        try:
            await periodically(self._deliver, lambda: self._backoff_s, wake=self._pending)
        finally:
            self._delivery.kill()

    def _recipients(self) -> dict[str, _Send]:
        config = self._config()
        found: dict[str, _Send] = {
            name: partial(self._delivery.to_url, one.recipient.url)
            for name, one in config.notifications.items()
        }
        if config.server.on_problem:
            found[_PROGRAM] = partial(self._delivery.to_program, config.server.on_problem)
        return found

    async def _deliver(self) -> None:
        await asyncio.sleep(COLLECT_S)
        recipients, program = self._recipients(), self._config().server.on_problem
        new = {name: self._entries(name) for name in recipients}
        self._begun, self._ended, self._takeovers = [], [], {}
        self._pending.clear()

        async def deliver(name: str) -> None:
            old = self._backlogs[name].entries if name in self._backlogs else []
            if not (entries := [*new[name], *old]):
                return
            status, failure = await _send(recipients[name], entries)
            if not status:
                self._backlogs.pop(name, None)
                return
            if name == _PROGRAM:  # a command line written as one string may contain a webhook URL
                failure = f"{program[0].partition(' ')[0]}: {failure or f'exit status {status}'}"
            log_event(_log, logging.WARNING, "not_told", notification=name or None, reason=failure)
            since = time.strftime("%Y-%m-%d %H:%M %Z")
            delayed = [f"Delayed since {since}: {entry}" for entry in new[name]]
            self._backlogs[name] = _Backlog([*delayed, *old][:KEPT_MAX], failure)

        await asyncio.gather(*map(deliver, recipients))
        self._backlogs = {name: one for name, one in self._backlogs.items() if name in recipients}
        last_s = self._backoff_s
        next_s = 0.0 if last_s is None else min(2 * last_s + INTERVAL_S, RETRY_MAX_S)
        self._backoff_s = next_s if self._backlogs else None
        await asyncio.sleep(INTERVAL_S)

    async def answer_test(self, request: NotifyRequest) -> Json:
        """Test the program, and return its exit `status` and `output`."""
        program = self._config().server.on_problem
        if [*program] != request.program:
            raise ControlError("on_problem has changed; reload the config and try again")
        if not program:
            raise ControlError(
                "no notifications are configured; add one with `pyiscsi-target notification add`,"
                " or set on_problem under [server]"
            )
        status, output = await self._test(_PROGRAM)
        return {"status": status, "output": output}

    async def answer_test_notification(self, request: NotificationRequest) -> Json:
        """Test a notification, and return the reason for a `failure`."""
        known = self._config().notifications.get(request.name)
        if known is None or digest_of(known.recipient.url) != request.digest:
            raise ControlError(
                f'notification "{request.name}" has changed; reload the config and try again'
            )
        status, reason = await self._test(request.name)
        return {"failure": reason if status else None}

    async def _test(self, name: str) -> tuple[int, str]:
        status, output = await _send(self._recipients()[name], _TEST)
        if not status and name in self._backlogs:
            self._pending.set()
        return status, output

    def _entries(self, name: str) -> list[str]:
        """Return the queued entries for a recipient, except those about its own failures."""
        entries = [
            f"{new} has taken over {', '.join(what[:ENTRIES_MAX])} from {old}."
            for (old, new), what in self._takeovers.items()
        ]
        begun, ended = (
            summary(one for one in queue if (one.kind, one.cause) != (_FAILED, name))
            for queue in (self._begun, self._ended)
        )
        for one in begun:
            command = f"\n  {one_line(one.command)}" if one.command else ""
            entries.append(f"{one_line(one.text)} {one_line(one.remedy)}{command}")
        entries += [f"Resolved: {one_line(one.text)}" for one in ended]
        return entries


async def _send(send: _Send, entries: Sequence[str]) -> tuple[int, str]:
    try:
        return await run_in_thread(partial(send, entries))
    except Exception as error:  # whatever the cause, the notification must be retried
        return 126, one_line(f"{type(error).__name__}: {error}")
