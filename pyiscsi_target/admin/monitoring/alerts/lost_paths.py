"""Remembers the paths whose connection ended without a logout, until they are used again."""

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ....config.values import Endpoint
from ....log import iso_time
from ....scsi.transport_ids import device_name
from ....server.connection import Connection
from ....server.sessions import Session
from ...control.schema import LostPathReport
from .flapping import HOSTS_KEPT, IPXE_ISID

# A lost path expires after this time, because an initiator with a new address never uses it again.
KEPT_S = 86400.0


class NetworkPath(NamedTuple):
    """The route from an initiator's IP address to a portal."""

    initiator: str
    address: str
    portal: Endpoint


@dataclass(slots=True)
class Loss:
    """The circumstances in which a path was lost."""

    time_s: float
    targets: set[str]
    """The targets on which the path is still expected. Empty once it is denied or replaced."""
    other_paths: set[NetworkPath]
    """The paths that the initiator had at the same time."""
    was_sharing: bool = False
    """Whether the initiator shared a writable disk with another, and has not logged out since."""
    degraded_since_s: float | None = None
    """The event loop time since which the loss has reduced redundancy."""
    has_alert: bool = False
    off_since_s: float | None = None
    """The event loop time since which no host has been connected to the initiator's disks."""
    was_missing: bool = False
    """Whether the other nodes have run without the initiator, and it has not returned since."""
    is_own_user: bool = False
    """Whether the lost connection matched `me@localhost`."""

    @property
    def is_kept(self) -> bool:
        """Whether the loss has an alert, or will have one again if its cluster resumes."""
        return self.has_alert or self.was_missing


class LostPaths:
    """Compares the open connections with those of the previous update."""

    def __init__(self) -> None:
        self._open: dict[Connection, Session] = {}
        self.in_use: dict[str, set[NetworkPath]] = {}  # by initiator
        self.losses: dict[NetworkPath, Loss] = {}  # oldest first

    def update(self, sessions: Iterable[Session]) -> None:
        """Record the current sessions. Called every second."""
        before = self._open
        self._open = {}
        self.in_use = {}
        for session in sessions:
            # iPXE abandons its connections at every boot, which is not a lost path.
            if session.login_result.isid.startswith(IPXE_ISID):
                continue
            for connection in session.connections.values():
                self._open[connection] = session
                path = _path_of(connection, session)
                self.in_use.setdefault(path.initiator, set()).add(path)
        if any(connection.closed for connection in before):
            self._record_closed(before)
        for path, loss in [*self.losses.items()]:
            has_expired = time.time() - loss.time_s >= KEPT_S and not loss.is_kept
            if has_expired or path in self.in_use.get(path.initiator, ()):
                del self.losses[path]
        least_important_first = sorted(self.losses, key=lambda path: self.losses[path].is_kept)
        for path in least_important_first[:-HOSTS_KEPT]:
            del self.losses[path]

    def _record_closed(self, before: Mapping[Connection, Session]) -> None:
        logouts = {session for connection, session in before.items() if connection.closing}
        sharing = _sharing_initiators(before.values())
        by_initiator: dict[str, dict[Connection, NetworkPath]] = defaultdict(dict)
        for connection, session in before.items():
            path = _path_of(connection, session)
            by_initiator[path.initiator][connection] = path
        for connection, session in before.items():
            if connection.closed and session not in logouts:
                initiator = session.login_result.initiator_name
                loss = self._record_loss(connection, by_initiator[initiator])
                loss.targets.add(str(session.login_result.options.name))
                loss.was_sharing = initiator in sharing
        logged_out = {session.login_result.initiator_name for session in logouts}
        for path, loss in self.losses.items():
            if path.initiator in logged_out and path.initiator not in self.in_use:
                loss.was_sharing = False
                loss.was_missing = False

    def _record_loss(self, closed: Connection, paths: Mapping[Connection, NetworkPath]) -> Loss:
        """Record a lost connection, given the `paths` of all connections of its initiator."""
        lost = paths[closed]
        loss = self.losses.setdefault(lost, Loss(time.time(), set(), set()))
        loss.is_own_user = closed.peer.is_own_user
        for connection, path in paths.items():
            # Boot firmware, or a host with a new address, leaves a dead connection behind. The
            # connection that has replaced the dead one does not count as another path.
            was_silent = closed.received_at_s < connection.opened_at_s
            is_successor = path.portal == lost.portal and was_silent
            if path != lost and not is_successor:
                loss.other_paths.add(path)
        for path, earlier in self.losses.items():
            if lost in earlier.other_paths:
                loss.other_paths.add(path)
        return loss

    def report(self) -> list[LostPathReport]:
        return [
            {
                "initiator": path.initiator,
                "address": path.address,
                "portal": str(path.portal),
                "time": iso_time(loss.time_s),
            }
            for path, loss in self.losses.items()
            if loss.targets and time.time() - loss.time_s < KEPT_S
        ]


def _path_of(connection: Connection, session: Session) -> NetworkPath:
    peer = connection.peer
    return NetworkPath(session.login_result.initiator_name, peer.address, peer.local_endpoint)


def _sharing_initiators(sessions: Iterable[Session]) -> set[str]:
    """Return the initiators that share a writable disk with a connected or registered host."""
    users = defaultdict(set)
    for session in sessions:
        if session.nexus is not None:
            for unit in session.nexus.luns.values():
                users[unit].add(session.login_result.initiator_name)
    sharing = set()
    for unit, connected in users.items():
        registered = {device_name(port) for port, _ in unit.reservations.registrations}
        if len(connected | registered) > 1 and not unit.read_only:
            sharing |= connected
    return sharing
