"""Initiators whose cable is cut on purpose, or which have lost their power.

The server neither hears nor reaches them, and so ends their sessions after a while. They must not
see that before the cable is plugged in again. So their sockets stay open until then.
"""

import socket
from collections import deque

from .connection import Connection

LOGINS_MAX = 16  # sockets of attempts to log in; the initiator has given up older ones


class CutCable:
    """The cut cable of one initiator."""

    def __init__(self) -> None:
        self._connections: dict[Connection, socket.socket] = {}
        self._logins: deque[socket.socket] = deque()

    def cut(self, connection: Connection) -> None:
        """Silence a connection that has a session."""
        self._connections[connection] = connection.freeze()

    def swallow_login(self, connection: Connection) -> None:
        """End an attempt to log in, without an answer."""
        if connection.closed:
            return
        self._logins.append(connection.freeze())
        connection.close("frozen on purpose")
        if len(self._logins) > LOGINS_MAX:
            self._logins.popleft().close()

    def plug_in(self) -> None:
        """Continue the connections that the server has not closed meanwhile."""
        for connection in self._connections:
            connection.thaw()
        for one in (*self._connections.values(), *self._logins):
            one.close()
