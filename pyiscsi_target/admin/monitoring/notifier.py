"""Sends alerts to the config's notifications and to its `on_problem` program.

Alerts that arrive within a few seconds share one notification, and at most one is sent per minute,
so neither a node with many disks nor repeated denied logins cause a flood. A failed notification is
retried with exponential backoff, only for the mailboxes or chats that have not received it.
However often an alert ends and returns in the meantime, the last word on it is its current state.
The history saves the `unresolved` alerts, so that this also holds across a restart.
Deliveries run in threads with a timeout, so the server never waits for them.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import NamedTuple

from ...config.model import Config
from ...log import iso_time, log_event
from ...util.printable import one_line
from ...util.remedy import Remedy
from ...util.tasks import periodically
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.command_line import command_line
from ..control.requests import NotificationRequest, NotifyRequest
from ..control.schema import Event, NotificationReport
from .alerts.alert import CRITICAL, KINDS, Alert, AlertKey, summary
from .delivery import ALL, ENTRIES_MAX, TEST, Delivery, Entry, Severity, digest_of, reason_of
from .history.last_run import LastRun
from .short_names import shorten

COLLECT_S = 5.0  # alerts within this time share a notification
INTERVAL_S = 60.0  # minimum time between two notifications
RETRY_MAX_S = 3600.0
KEPT_MAX = 1000  # alerts that wait for the next notification
MISSED_MAX = 100  # failed notifications that are kept for a mailbox or chat
# Saving `last_run` before a notification has this timeout, because the alert may be about a failure
# of the state directory itself.
_NOTE_S = 5.0
_FAILED = "notification_failed"
_PROGRAM = ""  # the name of `on_problem` among the recipients

_log = logging.getLogger(__name__)


class LastDelivery(NamedTuple):
    """The time and the error of the latest message or test sent to a notification."""

    time: str
    error: str | None


@dataclass(slots=True)
class _Queue:
    """What has happened since the last notification."""

    begun: list[Alert] = field(default_factory=list)
    ended: list[Alert] = field(default_factory=list)
    # The disks that have failed over, as an ordered set, by (old owner, new owner).
    takeovers: dict[tuple[str, str], dict[str, None]] = field(default_factory=dict)
    unclean_stop: str | None = None
    delayed_since: str | None = None  # when its delivery first failed

    def add(self, begun: list[Alert], ended: list[Alert]) -> None:
        """Queue each alert once. An alert that has returned is no longer resolved."""
        begun_keys = {alert.key for alert in begun}
        ended_keys = {alert.key for alert in ended}
        self.begun = [*_except(self.begun, begun_keys), *begun][:KEPT_MAX]
        self.ended = [*_except(self.ended, begun_keys | ended_keys), *ended][:KEPT_MAX]

    def add_takeover(self, old: str, new: str, what: str) -> None:
        """Queue a failover, so that the last entry about `what` names its current owner."""
        self.takeovers.setdefault((old, new), {})
        owners = [*self.takeovers]
        for later in owners[owners.index((old, new)) :]:
            self.takeovers[later].pop(what, None)
        self.takeovers[old, new][what] = None
        self.takeovers = {ends: taken for ends, taken in self.takeovers.items() if taken}

    def before(self, newer: _Queue) -> _Queue:
        """Return a copy without the alerts whose current state `newer` reports."""
        keys = {alert.key for alert in (*newer.begun, *newer.ended)}
        return replace(self, begun=_except(self.begun, keys), ended=_except(self.ended, keys))

    def initiators(self) -> set[str]:
        named = {alert.initiator for alert in (*self.begun, *self.ended) if alert.initiator}
        return named.union(*self.takeovers)

    def entries(self, name: str, names: Mapping[str, str]) -> list[Entry]:
        """Return the entries for a recipient, except those about its own failures."""
        entries = []
        if self.unclean_stop:
            entries.append(Entry(f"Warning: {self.unclean_stop}", Severity.FAILURE))
        for (old, new), what in self.takeovers.items():
            text = f"{new} has taken over {', '.join([*what][:ENTRIES_MAX])} from {old}."
            entries.append(Entry(one_line(shorten(text, names)), Severity.WARNING))
        own_failure = _FAILED, name
        begun = summary(alert for alert in self.begun if (alert.kind, alert.cause) != own_failure)
        ended = summary(alert for alert in self.ended if (alert.kind, alert.cause) != own_failure)
        # The first entry becomes the subject.
        critical = [_entry_of(alert, names) for alert in begun if alert.level == CRITICAL]
        warnings = [_entry_of(alert, names) for alert in begun if alert.level != CRITICAL]
        entries = critical + entries + warnings
        entries += [_entry_of_ended(alert, names) for alert in ended]
        if self.delayed_since is None:
            return entries
        prefix = f"Delayed since {self.delayed_since}: "
        return [entry._replace(text=prefix + entry.text) for entry in entries]


@dataclass(frozen=True, slots=True)
class _Backlog:
    """What each mailbox or chat of one recipient has not received, and why."""

    missed: dict[str, list[_Queue]]  # newest first
    failure: str
    is_mended: bool = False  # a test has succeeded since, so the retry is only waiting for its turn

    def initiators(self) -> set[str]:
        queues = [queue for missed in self.missed.values() for queue in missed]
        return {initiator for queue in queues for initiator in queue.initiators()}


def _except(alerts: list[Alert], keys: set[AlertKey]) -> list[Alert]:
    """Return the alerts that neither have one of these keys, nor have worsened to one."""
    return [
        alert
        for alert in alerts
        if alert.key not in keys and (KINDS[alert.kind].worsens_to, *alert.key[1:]) not in keys
    ]


def _entry_of(alert: Alert, names: Mapping[str, str]) -> Entry:
    remedy = alert.remedy
    if alert.kind != "initiator_refused":  # an initiator needs the full name of a target
        remedy = shorten(remedy, names)
    text = one_line(f"{alert.level.capitalize()}: {shorten(alert.text, names)} {remedy}")
    if alert.command:
        text += f"\n  {one_line(str(alert.command))}"
    # Webhooks rely on the type `failure` to recognize a problem of the server, so even an alert of
    # level "warning" gets that type unless it is advisory.
    if KINDS[alert.kind].is_advisory:
        return Entry(text, Severity.WARNING)
    return Entry(text, Severity.FAILURE)


def _entry_of_ended(alert: Alert, names: Mapping[str, str]) -> Entry:
    text = one_line(shorten(alert.text, names))
    if alert.ended_because is None:
        return Entry(f"Resolved: {text}", Severity.SUCCESS)
    why = alert.ended_because.capitalize()
    return Entry(f"{why}, so this alert has ended: {text}", Severity.INFO)


class Notifier:
    """Collects new and resolved alerts, and sends them to all recipients."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self.delivery = Delivery()
        self.last_deliveries: dict[str, LastDelivery] = {}  # by notification
        self.last_run: LastRun | None = None
        self.short_names: Callable[[set[str]], Mapping[str, str]] = lambda names: {}
        """Returns the short names of the given initiators, plus those that the web UI shows."""
        self.dismissed: set[tuple[str, str | None]] = set()
        """The kinds and subjects of just dismissed alerts, which are not reported as resolved."""
        self.raised: list[Alert] = []
        """The alerts that were sent or queued, even before a restart, and have not ended."""
        self._queue = _Queue()
        self._sending = _Queue()  # what `_deliver` is sending now
        self._pending = asyncio.Event()
        self._backlogs: dict[str, _Backlog] = {}  # by recipient
        self._backoff_s: float | None = None
        # The notification settings to which `last_deliveries` refer.
        self._notifications = config().notifications

    def add(self, begun: Iterable[Alert], ended: Iterable[Alert], events: Iterable[Event]) -> None:
        """Queue alerts that began or ended, and the failovers among the new log `events`."""
        self._follow_config()
        names = self.recipients()
        begun = [alert for alert in begun if self._is_news(alert, names)]
        ended = [*ended]
        if begun or ended:
            self.raised = _except(self.raised, {alert.key for alert in (*begun, *ended)})
        ended = [alert for alert in ended if self._is_news(alert, names)]
        self.dismissed.clear()
        if not names:
            return
        self.raised += begun
        queue, last_run = self._queue, self.last_run
        if last_run:
            begun = [alert for alert in begun if not last_run.is_repeat(alert.kind)]
            last_run.resolve({alert.kind for alert in ended})
        if begun or ended:
            queue.add(begun, ended)
        for event in events:
            if event["event"] == "takeover":
                queue.add_takeover(str(event["from"]), str(event["to"]), f'disk "{event["disk"]}"')
            elif event["event"] == "active" and event.get("instead_of"):
                ends = f'gateway "{event["instead_of"]}"', f'Gateway "{event["gateway"]}"'
                queue.add_takeover(*ends, "all disks")
        if queue != _Queue() or (last_run and last_run.is_report_due()):
            self._pending.set()

    def unresolved(self) -> list[Alert]:
        """Return the alerts whose end a recipient would not learn if the server stopped now."""
        queues = [self._queue, self._sending]
        for backlog in self._backlogs.values():
            queues += chain.from_iterable(backlog.missed.values())
        alerts = chain(*(queue.ended for queue in queues), self.raised)
        return [*{alert.key: alert for alert in alerts}.values()]

    def _is_news(self, alert: Alert, recipients: set[str]) -> bool:
        if (alert.kind, alert.subject) in self.dismissed:
            return False
        if alert.kind == _FAILED:
            return bool(recipients - {alert.cause})
        return alert.kind != "unclean_stop"  # `last_run` decides when to report that

    def recipients(self) -> set[str]:
        """Return the names of the usable notifications, plus "" if `on_problem` is set."""
        config = self._config()
        names = {
            name
            for name, notification in config.notifications.items()
            if notification.secret.is_available
        }
        if config.server.on_problem:
            names.add(_PROGRAM)
        return names

    def _follow_config(self) -> None:
        """Forget the last delivery of a notification that has changed, and retry its backlog."""
        before, now = self._notifications, self._config().notifications
        if before is not now:
            self._notifications = now
            for name in before:
                if before[name] != now.get(name):
                    self.last_deliveries.pop(name, None)
                    if name in self._backlogs:
                        self._pending.set()
        for name in self.last_deliveries.keys() - now.keys():
            del self.last_deliveries[name]

    def alerts(self, config_file: str) -> Iterator[Alert]:
        """Yield an alert for each recipient to which notifications cannot be delivered."""
        for name in sorted(self._backlogs.keys() & self.recipients()):
            if self._backlogs[name].is_mended:
                continue
            failure = self._backlogs[name].failure.removesuffix(".")
            if name == _PROGRAM:
                text, remedy = "Notifications cannot be delivered", "Fix the on_problem program"
            else:
                text = f'Notification "{name}" cannot be delivered'
                remedy = "Check the service and the settings"
            yield Alert(
                _FAILED,
                f"{text}: {failure}.",
                f"The server keeps retrying. {remedy}, then test it:",
                Remedy("Send test", "test-notification", {"name": name}, config_file)
                if name
                else command_line("notify", config_file),  # the web UI may not run the program
                cause=name,
                others=[Remedy("Edit", "change-notification", {"name": name}, config_file)]
                if name
                else [],
            )

    def report(self) -> list[NotificationReport]:
        """Describe the config's notifications, without their URLs."""
        self._follow_config()
        reports: list[NotificationReport] = []
        for name, notification in self._config().notifications.items():
            backlog, last = self._backlogs.get(name), self.last_deliveries.get(name)
            reports.append(
                {
                    "name": name,
                    "service": notification.service_name,
                    "error": backlog.failure if backlog else None,
                    "last_attempt": last.time if last else None,
                    "last_error": last.error if last else None,
                    "warning": notification.warning,
                }
            )
        return reports

    async def run(self) -> None:
        """Deliver notifications until cancelled."""
        try:
            await periodically(self._deliver, lambda: self._backoff_s, wake=self._pending)
        finally:
            self.delivery.kill()

    async def _deliver(self) -> None:
        await asyncio.sleep(COLLECT_S)
        queue, self._queue = self._queue, _Queue()
        self._sending = queue
        if self.last_run is not None:
            kinds = {alert.kind for alert in queue.begun}
            report = partial(self.last_run.report, kinds, {alert.kind for alert in queue.ended})
            with suppress(TimeoutError):
                async with asyncio.timeout(_NOTE_S):
                    queue.unclean_stop = await run_in_thread(report)
        if self._queue == _Queue():
            self._pending.clear()
        recipients = self.recipients()
        missed = [backlog.initiators() for backlog in self._backlogs.values()]
        names = self.short_names(queue.initiators().union(*missed))
        await asyncio.gather(*(self._deliver_to(name, queue, names) for name in recipients))
        self._sending = _Queue()
        self._backlogs = {
            name: backlog for name, backlog in self._backlogs.items() if name in recipients
        }
        last_s = self._backoff_s
        next_s = 0.0 if last_s is None else min(2 * last_s + INTERVAL_S, RETRY_MAX_S)
        self._backoff_s = next_s if self._backlogs else None
        await asyncio.sleep(INTERVAL_S)

    async def _deliver_to(self, name: str, new: _Queue, names: Mapping[str, str]) -> None:
        """Send each mailbox or chat of a recipient what is new, and what it has missed."""
        old = {ALL: [], **(self._backlogs[name].missed if name in self._backlogs else {})}
        entries: dict[str, list[Entry]] = {}
        for target, missed in old.items():
            old[target] = [queue.before(new) for queue in missed]
            queues = new, *old[target]
            if found := [entry for queue in queues for entry in queue.entries(name, names)]:
                entries[target] = found
        if not entries:
            return
        if not (failures := await self._send(name, entries)):
            self._backlogs.pop(name, None)
            return
        failure = reason_of(failures)
        log_event(_log, logging.WARNING, "not_told", notification=name or None, reason=failure)
        since = time.strftime("%Y-%m-%d %H:%M %Z")
        delayed = [replace(new, delayed_since=since)] if new.entries(name, names) else []
        failed = old if ALL in failures else failures
        kept = {target: [*delayed, *old.get(target, old[ALL])][:MISSED_MAX] for target in failed}
        self._backlogs[name] = _Backlog(kept, failure)

    async def _send(self, name: str, entries: Mapping[str, list[Entry]]) -> Mapping[str, str]:
        """Send the entries of each target. Return the targets that failed, and why."""
        config = self._config()
        if name == _PROGRAM:
            program = config.server.on_problem
            status, output = await self._run_program(entries[ALL])
            # Show only the first word, and only the scheme of a URL, because it may be a webhook's.
            shown = program[0].partition(" ")[0].partition("://")[0]
            failure = f"{shown}: {output or f'exit status {status}'}"
            return {ALL: failure} if status else {}
        notification = config.notifications.get(name)
        if notification is None or not notification.secret.is_available:
            return {}
        try:
            send = partial(self.delivery.to_recipient, notification.recipient, entries)
            failures = await run_in_thread(send)
        except Exception as error:  # whatever the cause, the notification must be retried
            failures = {ALL: f"internal error: {type(error).__name__}"}
        self._follow_config()
        if notification == self._notifications.get(name):
            last = LastDelivery(iso_time(time.time()), reason_of(failures) or None)
            self.last_deliveries[name] = last
        return failures

    async def _run_program(self, entries: list[Entry]) -> tuple[int, str]:
        program = self._config().server.on_problem
        try:
            return await run_in_thread(partial(self.delivery.to_program, program, entries))
        except Exception as error:
            return 126, one_line(f"{type(error).__name__}: {error}")

    async def answer_test(self, request: NotifyRequest) -> Json:
        """Test the program, and return its exit `status` and `output`."""
        program = self._config().server.on_problem
        if [*program] != request.program:
            raise ControlError("on_problem has changed; reload the config and try again")
        if not program:
            raise ControlError(
                "no notifications are configured; add one with"
                " `pyiscsi-target notification add NAME`, or set on_problem under [server]"
            )
        status, output = await self._run_program(TEST)
        self._tested(_PROGRAM, has_succeeded=not status)
        return {"status": status, "output": output}

    async def answer_test_notification(self, request: NotificationRequest) -> Json:
        """Test a notification, and return the reason for a `failure`."""
        known = self._config().notifications.get(request.name)
        if (
            known is None
            or not known.secret.is_available
            or digest_of(known.recipient.url) != request.digest
        ):
            raise ControlError(
                f'notification "{request.name}" has changed; reload the config and try again'
            )
        failures = await self._send(request.name, {ALL: TEST})
        self._tested(request.name, has_succeeded=not failures)
        return {"failure": reason_of(failures) or None}

    def _tested(self, name: str, *, has_succeeded: bool) -> None:
        """Let a test end or renew the alert about a recipient's backlog. A success retries it."""
        if name in self._backlogs:
            self._backlogs[name] = replace(self._backlogs[name], is_mended=has_succeeded)
            if has_succeeded:
                self._pending.set()
