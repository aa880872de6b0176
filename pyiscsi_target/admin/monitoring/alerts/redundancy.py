"""The alert for lost redundancy: a node of a shared disk, or one of a host's paths, has vanished.

The conditions for raising the alert are stricter than those for keeping it. A lost path raises it
after reducing redundancy for `GRACE_S`, unless another alert explains the loss. It then lasts, even
across a restart, until the path is used again or replaced, the config no longer allows it, or the
operator dismisses it. A host that later loses its last path is therefore never reported as
resolved.

A cluster with no node connected is off, and has no such alert. Once it has been off for `GRACE_S`,
its nodes are no longer expected, so that they can start one after the other. A node that was
already missing before that is reported again once the cluster has run for `RESUMED_S` without it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from ....config.values import Endpoint
from ....server.access.acl import Source
from ....server.running_config import RunningConfig
from ....util.remedy import Remedy
from .alert import Alert
from .lost_paths import Loss, LostPaths, NetworkPath

GRACE_S = 60.0
RESUMED_S = 600.0
TOGETHER_S = 10.0  # nodes that vanish within this time were turned off together

_EXPLAINS_HOST = ("holder_gone", "name_shared")
_EXPLAINS_ADDRESS = ("host_unsteady", "initiator_refused")
_WILDCARDS = ("0.0.0.0", "::")


class Redundancy:
    """Decides which of the lost `paths` have an alert."""

    def __init__(self, running: RunningConfig, is_active: Callable[[], bool]) -> None:
        self._running = running
        self._is_active = is_active
        self.paths = LostPaths()

    def update(self, alerts: Sequence[Alert], now_s: float) -> None:
        """Raise and clear the alerts for lost paths. Called every second with all `alerts`."""
        overdue = set()
        for path, loss in self.paths.losses.items():
            if not self._is_allowed(path, loss) or self._is_replaced(path, loss):
                loss.targets.clear()  # the path is no longer expected on any target
                loss.has_alert = False
                loss.was_missing = False
                loss.degraded_since_s = None
                loss.off_since_s = None
                continue
            self._notice_if_off(path, loss, now_s)
            self._notice_if_missing(path, loss, now_s)
            grace_s = self._grace_s(path, loss)
            if loss.off_since_s is not None or grace_s is None:
                loss.degraded_since_s = None
            elif loss.degraded_since_s is None:
                loss.degraded_since_s = now_s
            elif now_s - loss.degraded_since_s >= grace_s and not loss.has_alert:
                is_explained = any(_explains(alert, path) for alert in alerts)
                if not is_explained:
                    overdue.add(path.initiator)
        # The paths of a dead host time out one after another, but are reported together.
        for path, loss in self.paths.losses.items():
            if path.initiator in overdue and loss.degraded_since_s is not None:
                loss.has_alert = True

    def _is_allowed(self, path: NetworkPath, loss: Loss) -> bool:
        """Return whether the initiator may still use the path."""
        server = self._running.config.server
        if not self._is_active():  # initiators connect to the other gateway
            return False
        if server.is_disabled(path.portal.host):
            return False
        if not any(_covers(portal, path.portal) for portal in server.portals):
            return False
        luns_for = self._running.targets.luns_for
        source = Source(path.address, loss.is_own_user)
        return any(luns_for(target, path.initiator, source) for target in loss.targets)

    def _notice_if_off(self, path: NetworkPath, loss: Loss, now_s: float) -> None:
        if self._is_cluster_running(path, loss):
            loss.off_since_s = None
        elif loss.off_since_s is None:
            loss.off_since_s = now_s
        elif now_s - loss.off_since_s >= GRACE_S:
            _stop_expecting(loss)

    def expect_new_start(self, is_meant: Callable[[str], bool]) -> None:
        """Stop expecting the initiators that `is_meant` selects, if their cluster is off.

        They can then start in any order without raising an alert.
        """
        for path, loss in self.paths.losses.items():
            if is_meant(path.initiator) and not self._is_cluster_running(path, loss):
                _stop_expecting(loss)

    def _notice_if_missing(self, path: NetworkPath, loss: Loss, now_s: float) -> None:
        if path.initiator in self.paths.in_use:
            if loss.was_missing:  # the returned initiator gets time to log in on its other paths
                loss.degraded_since_s = None
            loss.was_missing = False
        elif loss.was_sharing and loss.off_since_s is None and loss.degraded_since_s is not None:
            missing_s = now_s - loss.degraded_since_s
            if missing_s >= TOGETHER_S:
                loss.was_missing = True

    def _is_cluster_running(self, path: NetworkPath, loss: Loss) -> bool:
        """Return whether the initiator, or a host with which it shares a writable disk, is up."""
        source = Source(path.address, loss.is_own_user)
        for target in loss.targets:
            luns = self._running.luns_for(target, path.initiator, source) or {}
            for unit in luns.values():
                is_relevant = not unit.read_only or path.initiator in unit.hosts
                if is_relevant and not unit.monitor.is_off:
                    return True
        return False

    def is_off(self, initiator: str) -> bool:
        """Return whether the initiator's alert is withheld because no node is connected."""
        losses = [loss for path, loss in self.paths.losses.items() if path.initiator == initiator]
        return any(loss.off_since_s is not None for loss in losses)

    def _is_replaced(self, path: NetworkPath, loss: Loss) -> bool:
        """Return whether the initiator has returned on a different path."""
        new_paths = self.paths.in_use.get(path.initiator, set()) - loss.other_paths
        if not loss.other_paths:
            return bool(new_paths)
        return any(new.portal == path.portal for new in new_paths)

    def _grace_s(self, path: NetworkPath, loss: Loss) -> float | None:
        """Return how long the loss is tolerated, or None if it does not reduce redundancy."""
        if loss.was_sharing or path.initiator in self.paths.in_use:
            return GRACE_S
        return RESUMED_S if loss.was_missing else None

    def find(self, config_file: str) -> Iterator[Alert]:
        """Yield one alert for each initiator."""
        alerted = [
            path
            for path, loss in self.paths.losses.items()
            if loss.has_alert and self._is_cluster_running(path, loss)
        ]
        for initiator in sorted({path.initiator for path in alerted}):
            lost = [path for path in alerted if path.initiator == initiator]
            if remaining := len(self.paths.in_use.get(initiator, ())):
                routes = ", ".join(f"from {path.address} to {path.portal}" for path in lost)
                total = len(lost) + remaining
                text = f"{initiator} has lost {len(lost)} of its {total} paths: {routes}."
                remedy = "Check the cables, switches and network adapters."
            else:
                text = f"{initiator} lost its connection and has not returned."
                remedy = "It cannot use or take over its disks. Check that host and its network."
            dismiss = Remedy("Dismiss", "dismiss-alert", {"alert": initiator}, config_file)
            yield Alert(
                "redundancy_lost",
                text,
                remedy,
                others=[dismiss],
                initiator=initiator,
                extent=len(lost),
            )

    def dismiss(self, initiator: str) -> None:
        """Forget the lost paths of an initiator."""
        for path in [*self.paths.losses]:
            if path.initiator == initiator:
                del self.paths.losses[path]

    def records(self) -> list[object]:
        """Return the losses that must survive a restart, for the history."""
        return [
            {
                "path": _encode_path(path),
                "time_s": loss.time_s,
                "targets": sorted(loss.targets),
                "other_paths": sorted(map(_encode_path, loss.other_paths)),
                "has_alert": loss.has_alert,
                "was_missing": loss.was_missing,
            }
            for path, loss in self.paths.losses.items()
            if loss.is_kept
        ]


def _stop_expecting(loss: Loss) -> None:
    loss.has_alert = False
    loss.was_sharing = False


def parse_losses(records: Iterable[Any]) -> dict[NetworkPath, Loss]:
    """Decode the result of `Redundancy.records`."""
    losses = {}
    for record in records:
        targets = set(map(str, record["targets"]))
        other_paths = set(map(_decode_path, record["other_paths"]))
        loss = Loss(float(record["time_s"]), targets, other_paths)
        loss.has_alert = bool(record.get("has_alert", True))
        loss.was_missing = bool(record.get("was_missing", False))
        losses[_decode_path(record["path"])] = loss
    return losses


def _encode_path(path: NetworkPath) -> tuple[str, str, str, int]:
    return path.initiator, path.address, path.portal.host, path.portal.port


def _decode_path(fields: Sequence[Any]) -> NetworkPath:
    initiator, address, host, port = fields
    return NetworkPath(str(initiator), str(address), Endpoint(str(host), int(port)))


def _covers(configured: Endpoint, actual: Endpoint) -> bool:
    """Return whether a portal of the config listens on an address and port."""
    return configured.host in (actual.host, *_WILDCARDS) and configured.port in (actual.port, 0)


def _explains(alert: Alert, path: NetworkPath) -> bool:
    """Return whether an alert already reports the loss of a path, or its cause."""
    if alert.kind == "ceph_silent":  # logins are on hold
        return True
    if alert.kind == "portal_missing":
        return alert.cause == str(path.portal)
    if alert.initiator != path.initiator:
        return False
    if alert.kind in _EXPLAINS_ADDRESS:
        return alert.address == path.address
    return alert.kind in _EXPLAINS_HOST
