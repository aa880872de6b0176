"""Logs each alert once when it is raised, and once when it clears."""

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from math import inf

from ...log import log_event
from .alerts.alert import CRITICAL, KINDS, TRANSIENT_S, Alert, AlertKey

NO_NODE = "no node is connected"
EASED = "only a warning remains"
NOT_INHERITED = "new backups are not affected"
RESTARTED = "the server was restarted"
# A restart erases the evidence for these kinds, so their absence does not show a cure.
_FORGOTTEN_AT_RESTART = {
    "disk_errors",
    "host_unsteady",
    "initiator_refused",
    "name_shared",
    "notification_failed",
    "state_not_saved",
    "two_writers",
}
_MILDER = {kind.worsens_to: name for name, kind in KINDS.items() if kind.worsens_to}

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Seen:
    alert: Alert
    began_s: float
    last_s: float
    is_logged: bool = False


class AlertLog:
    """Tracks the active alerts, so that none is logged twice.

    An alert clears only after it has been absent for the `settles_s` of its kind.
    """

    def __init__(
        self, is_off: Callable[[Alert], bool] = lambda alert: False, inherited: Iterable[Alert] = ()
    ) -> None:
        """`is_off` returns whether an alert has ended only because its cluster is off.

        The `inherited` alerts were raised before the server started. They clear unless they return
        within `TRANSIENT_S`, in which hosts reconnect and the disks and destinations are probed.
        """
        self._is_off = is_off
        self._seen: dict[AlertKey, _Seen] = {}
        self._inherited = {alert.key: alert for alert in inherited}
        self._started_s = inf  # the time of the first update

    def update(self, alerts: Iterable[Alert], now_s: float) -> tuple[list[Alert], list[Alert]]:
        """Take all current alerts, and return those that were raised and those that cleared."""
        self._started_s = min(self._started_s, now_s)
        current = [*alerts]
        for alert in current:
            self._seen.setdefault(alert.key, _Seen(alert, now_s, now_s)).last_s = now_s
        ended = [*self._clear(now_s), *self._clear_inherited(now_s)]
        begun = []
        for alert in current:
            seen, kind = self._seen[alert.key], KINDS[alert.kind]
            is_news = not seen.is_logged or alert.extent > seen.alert.extent
            if is_news and now_s - seen.began_s >= max(kind.settles_s, alert.settles_s):
                seen.is_logged = True
                seen.alert = alert
                self._inherited.pop(alert.key, None)
                begun.append(alert)
                if not kind.begins:
                    _log_beginning(alert)
        return begun, ended

    def _clear(self, now_s: float) -> Iterator[Alert]:
        """Forget the alerts that are gone, and yield the logged ones, unless they have worsened."""
        for key, seen in list(self._seen.items()):
            absent_s = now_s - seen.last_s
            if absent_s == 0:
                continue
            has_worsened = self._has_worsened(key)
            if absent_s < KINDS[key.kind].settles_s and not has_worsened:
                continue
            del self._seen[key]
            if seen.is_logged:
                alert = self._end(seen.alert)
                if not has_worsened:
                    yield alert

    def _clear_inherited(self, now_s: float) -> Iterator[Alert]:
        for key, alert in list(self._inherited.items()):
            if self._has_worsened(key):
                del self._inherited[key]
            elif now_s - self._started_s >= TRANSIENT_S and key not in self._seen:
                del self._inherited[key]
                yield self._end(alert, RESTARTED if key.kind in _FORGOTTEN_AT_RESTART else None)

    def _has_worsened(self, key: AlertKey) -> bool:
        return (KINDS[key.kind].worsens_to, *key[1:]) in self._seen

    def _end(self, alert: Alert, why: str | None = None) -> Alert:
        """Log that an alert has ended, and return it with the reason, unless it was resolved.

        If its milder form remains, that is raised without the usual delay.
        """
        if self._is_off(alert):
            why = NO_NODE
        if alert.is_about_earlier_backups:
            why = NOT_INHERITED
        if alert.kind in _MILDER:
            milder = self._seen.get(alert.key._replace(kind=_MILDER[alert.kind]))
            if milder is not None:
                milder.is_logged = False
                milder.began_s = -inf
                why = EASED
        if not KINDS[alert.kind].ends:
            log_event(
                _log,
                logging.INFO,
                "problem_ended",
                kind=alert.kind,
                disk=alert.disk,
                initiator=alert.initiator,
                alert=alert.text,
                reason=why,
            )
        return replace(alert, ended_because=why)


def _log_beginning(alert: Alert) -> None:
    log_event(
        _log,
        logging.WARNING,
        "problem",
        kind=alert.kind,
        disk=alert.disk,
        initiator=alert.initiator,
        is_critical=alert.level == CRITICAL or None,
        reason=alert.text,
        hint=" ".join(filter(None, (alert.remedy, str(alert.command or "")))),
    )
