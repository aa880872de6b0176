"""Builds the single list of alerts that `status`, the web UI, the metrics and the log share."""

import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from ...disks.disk import ServedDisk
from ...disks.served import ServedDisks
from ...pair.gateway import Gateway
from ...server.portal import Portals
from ...server.reload.deferred_targets import DeferredTargets
from ...server.running_config import RunningConfig
from ..control.command_line import command_line
from .disk_problems import DiskProblems
from .host_problems import HostProblems
from .last_backups import LastBackups
from .notifier import Notifier
from .problem import KINDS, Problem

_ORDER = {kind: index for index, kind in enumerate(KINDS)}


class Problems:
    """Detects the server's alerts."""

    def __init__(
        self, running: RunningConfig, disks: ServedDisks, config_file: Path | None
    ) -> None:
        self._disks = disks
        self._config_file = str(config_file.absolute()) if config_file else "CONFIG"
        self._of_disks = DiskProblems(running, self._config_file)
        self.of_initiators = HostProblems(running, self._config_file)
        self.notifier = Notifier(lambda: running.config.server.on_problem)
        self.portals: Portals | None = None
        # Merges the alerts of the backup jobs into those of the destinations
        self.with_jobs: Callable[[str, Iterable[Problem]], Iterable[Problem]] = lambda _, found: (
            found
        )
        self.gateway: Gateway | None = None  # set if this server is one of a gateway pair
        self.late: DeferredTargets | None = None  # set if Ceph did not respond at startup
        self.backups: LastBackups | None = None  # set once the backup history is loaded

    def find(self) -> list[Problem]:
        """Return the current alerts, in the order of `KINDS`."""
        found = [one for disk in self._disks.by_name.values() for one in self._of_disks.of(disk)]
        found += [
            *self._ceph(),
            *self._missing_portals(),
            *self._gateways(),
            *self.of_initiators.find(),
        ]
        found += self.notifier.problems(self._command("notify"))
        is_standby = self.gateway is not None and not self.gateway.is_active
        if self.backups is not None and not is_standby:  # backups run on the active gateway
            of_destinations = self.backups.problems(self._config_file, time.time())
            found += self.with_jobs(self._config_file, of_destinations)
        return sorted(found, key=lambda problem: _ORDER[problem.kind])

    def harm(self, disk: ServedDisk) -> str | None:
        """Return why a disk is unusable or its data is at risk, or None if it is healthy."""
        return next((one.harm for one in self._of_disks.of(disk) if one.harm is not None), None)

    def _command(self, command: str, *words: str) -> str:
        return command_line(command, self._config_file, *words)

    def _ceph(self) -> Iterator[Problem]:
        reason = None if self.late is None else self.late.reason
        if reason is None and self.gateway is not None:
            reason = self.gateway.why_waiting
        if reason is not None:
            yield Problem(
                "ceph_silent",
                f"Ceph disks are unavailable: {reason.removesuffix('.')}.",
                "Logins to their targets are on hold, and the server keeps retrying.",
            )

    def _missing_portals(self) -> Iterator[Problem]:
        for portal, reason in self.portals.missing.items() if self.portals is not None else ():
            if portal.host != "::":
                yield Problem(
                    "portal_missing",
                    f"Portal {portal} is unavailable: {reason}.",
                    "The server will listen on it as soon as it can. Check the cable and the"
                    " network settings, or correct portals in the config.",
                    cause=str(portal),
                )

    def _gateways(self) -> Iterator[Problem]:
        """Yield the alerts of a gateway pair."""
        if self.gateway is None:
            return
        state, other = self.gateway.state(), self.gateway.other
        if state.differs is not None and state.differs.key:
            if state.differs.is_harmful:
                harm = " The standby will not take over."
            elif state.differs.key.endswith("secret_file"):
                harm = " After a failover, initiators will be unable to log in."
            else:
                harm = ""
            yield Problem(
                "gateways_differ",
                f"The configs of the two gateways differ in {state.differs.key}.{harm}",
                "Copy the correct file to both gateways, then reload both:",
                self._command("reload"),
            )
        if state.states[other] == "silent":
            is_refusing = state.differs is not None and state.differs.is_harmful
            yield Problem(
                "gateway_silent",
                f'Gateway "{other}" is not responding.',
                "Start it, or check its log. If it has failed permanently and the local config is"
                " correct, move the disks to this gateway:"
                if is_refusing
                else "Start it, or check its log. Failover is not possible without it.",
                self._command("move", "--force") if is_refusing else None,
            )
        if state.cut_off:
            yield Problem(
                "gateway_cut_off",
                f'These initiators cannot reach the active gateway "{other}":'
                f" {', '.join(state.cut_off)}.",
                "Check the network between them. To move the disks to this gateway, run:",
                self._command("move"),
            )
