"""Logs each alert once when it is raised, and once when it clears."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from ...log import log_event
from .alerts.alert import KINDS, Alert, AlertKey

NO_NODE = "no node is connected"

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

    def __init__(self, is_off: Callable[[Alert], bool] = lambda alert: False) -> None:
        """`is_off` returns whether an alert has ended only because its cluster is off."""
        self._is_off = is_off
        self._seen: dict[AlertKey, _Seen] = {}

    def update(self, alerts: Iterable[Alert], now_s: float) -> tuple[list[Alert], list[Alert]]:
        """Take all current alerts, and return those that were raised and those that cleared."""
        begun, ended = [], []
        for alert in alerts:
            seen = self._seen.setdefault(alert.key, _Seen(alert, now_s, now_s))
            seen.last_s = now_s
            kind = KINDS[alert.kind]
            is_news = not seen.is_logged or alert.extent > seen.alert.extent
            if is_news and now_s - seen.began_s >= max(kind.settles_s, alert.settles_s):
                seen.is_logged = True
                seen.alert = alert
                begun.append(alert)
                if not kind.begins:
                    _log_beginning(alert)
        for key, seen in list(self._seen.items()):
            name, disk, initiator, cause = key
            kind, absent_s = KINDS[name], now_s - seen.last_s
            if absent_s == 0 or absent_s < kind.settles_s:
                continue
            del self._seen[key]
            has_worsened = (kind.worsens_to, disk, initiator, cause) in self._seen
            why = NO_NODE if self._is_off(seen.alert) else None
            if seen.is_logged and not has_worsened:
                ended.append(replace(seen.alert, ended_because=why))
            if seen.is_logged and not kind.ends:
                log_event(
                    _log,
                    logging.INFO,
                    "problem_ended",
                    kind=name,
                    disk=disk,
                    initiator=initiator,
                    reason=why,
                )
        return begun, ended


def _log_beginning(alert: Alert) -> None:
    log_event(
        _log,
        logging.WARNING,
        "problem",
        kind=alert.kind,
        disk=alert.disk,
        initiator=alert.initiator,
        reason=alert.text,
        hint=" ".join(filter(None, (alert.remedy, str(alert.command or "")))),
    )
