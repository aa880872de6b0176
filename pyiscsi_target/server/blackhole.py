"""Fault injection that simulates an initiator's cut cable or power failure.

The server neither receives from nor sends to such an initiator, so its sessions eventually time
out. The initiator must not see that before the fault ends, so the sockets stay open until then.
"""

import socket
from collections import deque
from contextlib import suppress

from ..iscsi.framing import Framer
from .close_reason import CloseReason
from .connection import Connection

# How many sockets of login attempts stay open. The initiator has abandoned any older ones.
LOGINS_MAX = 16
_PEEK_BYTES = 1 << 20  # limits the time that counting the commands in a socket takes


class CutCable:
    """The simulated network failure of one initiator."""

    def __init__(self) -> None:
        self._connections: dict[Connection, socket.socket] = {}
        self._logins: deque[socket.socket] = deque()
        self._outstanding = 0  # the commands that were waiting for a response at the cut
        self._unhandled: dict[socket.socket, tuple[Framer, bytes]] = {}

    def cut(self, connection: Connection) -> None:
        """Freeze a connection that has a session."""
        sock, engine = connection.freeze()
        self._connections[connection] = sock
        self._outstanding += len(engine.session.commands_of(engine.cid))
        self._unhandled[sock] = engine.framer, engine.framer.unhandled()

    def count_commands(self) -> int:
        """Return how many commands have got no response. They stay in their sockets."""
        count = self._outstanding
        for sock, (framer, data) in self._unhandled.items():
            with suppress(OSError):  # nothing has arrived
                data += sock.recv(_PEEK_BYTES, socket.MSG_PEEK)
            count += framer.count_commands(data)
        return count

    def swallow_login(self, connection: Connection) -> None:
        """End a login attempt without a response."""
        if connection.closed:
            return
        self._logins.append(connection.freeze()[0])
        connection.close(CloseReason.INJECTED_FREEZE)
        if len(self._logins) > LOGINS_MAX:
            self._logins.popleft().close()

    def plug_in(self) -> None:
        """Resume the connections that the server has not closed meanwhile."""
        for connection in self._connections:
            connection.thaw()
        for sock in (*self._connections.values(), *self._logins):
            sock.close()
