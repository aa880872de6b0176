"""Fault injection that simulates an initiator's cut cable or power failure.

The server neither receives from nor sends to such an initiator, so its sessions eventually time
out. The initiator must not see that before the fault ends, so the sockets stay open until then.
"""

import socket
from collections import deque

from .close_reason import CloseReason
from .connection import Connection

# How many sockets of login attempts stay open. The initiator has abandoned any older ones.
LOGINS_MAX = 16


class CutCable:
    """The simulated network failure of one initiator."""

    def __init__(self) -> None:
        self._connections: dict[Connection, socket.socket] = {}
        self._logins: deque[socket.socket] = deque()

    def cut(self, connection: Connection) -> None:
        """Freeze a connection that has a session."""
        self._connections[connection] = connection.freeze()

    def swallow_login(self, connection: Connection) -> None:
        """End a login attempt without a response."""
        if connection.closed:
            return
        self._logins.append(connection.freeze())
        connection.close(CloseReason.INJECTED_FREEZE)
        if len(self._logins) > LOGINS_MAX:
            self._logins.popleft().close()

    def plug_in(self) -> None:
        """Resume the connections that the server has not closed meanwhile."""
        for connection in self._connections:
            connection.thaw()
        for sock in (*self._connections.values(), *self._logins):
            sock.close()
