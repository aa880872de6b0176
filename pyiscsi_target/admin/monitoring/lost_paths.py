"""Remembers the paths whose connection ended without a logout, until they are used again."""

import time
from collections.abc import Iterable

from ...log import iso_time
from ...server.connection import Connection
from ...server.sessions import Session
from ..control.schema import LostPathReport
from .flapping import HOSTS_KEPT, IPXE_ISID

KEPT_S = 86400.0  # an initiator that has a new address never uses its old path again

_Path = tuple[str, str, str]  # the initiator's name and address, and the portal


class LostPaths:
    """Compares the open connections with those of the previous update."""

    def __init__(self) -> None:
        self._open: dict[Connection, tuple[int, _Path]] = {}  # with the TSIH
        self._lost_at_s: dict[_Path, float] = {}  # oldest first

    def update(self, sessions: Iterable[Session]) -> list[LostPathReport]:
        """Record the current sessions, and return the lost paths. Called every second."""
        before, now_s = self._open, time.time()
        self._open = {
            one: (
                session.tsih,
                (login.initiator_name, one.peer.address, str(one.peer.local_endpoint)),
            )
            for session in sessions
            if not (login := session.login_result).isid.startswith(IPXE_ISID)  # it never logs out
            for one in session.connections.values()
        }
        logouts = {tsih for one, (tsih, _) in before.items() if one.closing}  # of any connection
        lost = self._lost_at_s | {
            path: now_s
            for one, (tsih, path) in before.items()
            if one.closed and tsih not in logouts
        }
        in_use = {path for _, path in self._open.values()}
        self._lost_at_s = {
            path: time_s
            for path, time_s in [*lost.items()][-HOSTS_KEPT:]
            if path not in in_use and now_s - time_s < KEPT_S
        }
        return [
            {"initiator": name, "address": address, "portal": portal, "time": iso_time(time_s)}
            for (name, address, portal), time_s in self._lost_at_s.items()
        ]
