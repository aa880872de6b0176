"""The one list of what is wrong: for `status`, the web page, the metrics and the log.

Each problem comes with its remedy.
"""

import time
from collections.abc import Iterator
from pathlib import Path

from ...disks.disk import ServedDisk
from ...disks.served import ServedDisks
from ...pair.gateway import Gateway
from ...server.portal import Portals
from ...server.reload.deferred_targets import LateTargets
from ...server.running_config import RunningConfig
from ..command_line import command_line
from .disk_problems import DiskProblems
from .host_problems import HostProblems
from .last_backups import LastBackups
from .problem import KINDS, Problem

_ORDER = {kind: place for place, kind in enumerate(KINDS)}


class Problems:
    """Finds the problems of the server."""

    def __init__(
        self, service: RunningConfig, disks: ServedDisks, config_file: Path | None
    ) -> None:
        self._disks = disks
        self._config_file = str(config_file.absolute()) if config_file else "CONFIG"
        self._of_disks = DiskProblems(service, self._config_file)
        self.of_hosts = HostProblems(service, self._config_file)
        self.portals: Portals | None = None
        self.gateway: Gateway | None = None  # if this server is one of two
        self.late: LateTargets | None = None  # if Ceph did not answer at the start
        self.backups: LastBackups | None = None  # once they are read

    def find(self) -> list[Problem]:
        """All that there are now, in the order of `KINDS`."""
        found = [one for disk in self._disks.by_name.values() for one in self._of_disks.of(disk)]
        found += [*self._ceph(), *self._missing_portals(), *self._gateways(), *self.of_hosts.find()]
        is_standby = self.gateway is not None and not self.gateway.is_active
        if self.backups is not None and not is_standby:  # the other gateway is backed up
            found += self.backups.problems(self._config_file, time.time())
        return sorted(found, key=lambda problem: _ORDER[problem.kind])

    def harm(self, disk: ServedDisk) -> str | None:
        """Why a disk does not work, or why its data is in danger. None: all is well."""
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
                f"Disks in Ceph are not served: {reason.removesuffix('.')}.",
                "Hosts wait. The server tries again until that is mended.",
            )

    def _missing_portals(self) -> Iterator[Problem]:
        for portal, reason in self.portals.missing.items() if self.portals is not None else ():
            if portal.host != "::":
                yield Problem(
                    "portal_missing",
                    f"Hosts do not reach the server at {portal}: {reason}.",
                    "It listens there as soon as it can. Check the cable and the settings of that"
                    " network, or correct portals in the config.",
                )

    def _gateways(self) -> Iterator[Problem]:
        """What is wrong if this server is one of two."""
        if self.gateway is None:
            return
        state, other = self.gateway.state(), self.gateway.other
        if state.differs is not None and state.differs.key:
            if state.differs.is_harmful:
                harm = " So the standby does not take over."
            elif state.differs.key.endswith("secret_file"):
                harm = " After a takeover, hosts could not log in."
            else:
                harm = ""
            yield Problem(
                "gateways_differ",
                f"The configs of the two gateways differ in {state.differs.key}.{harm}",
                "Copy the right file to both machines, and reload both:",
                self._command("reload"),
            )
        if state.states[other] == "silent":
            is_refusing = state.differs is not None and state.differs.is_harmful
            yield Problem(
                "gateway_silent",
                f"Gateway {other} does not answer.",
                "Start it, or look at its log. If its machine is lost, and the config here is the"
                " right one, let this gateway have the disks:"
                if is_refusing
                else "Start it, or look at its log. Without it, nobody takes over.",
                self._command("move", "--force") if is_refusing else None,
            )
        if state.cut_off:
            yield Problem(
                "gateway_cut_off",
                f"These hosts do not reach gateway {other}, which has the disks:"
                f" {', '.join(state.cut_off)}.",
                "Check the network between them. To move the disks to this gateway, run:",
                self._command("move"),
            )
