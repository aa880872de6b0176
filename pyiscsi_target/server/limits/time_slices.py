"""Time slices, which keep many busy connections from delaying a command for long.

Once the connections have used 20 ms in one iteration of the event loop, the remaining ones in that
iteration get only 0.4 ms each. Eight connections without a session are served per iteration.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable

ROUND_S = 0.02  # after which time slices are short
SHORT_SLICE_S = 0.0004
LOGINS_PER_ROUND = 8  # each takes 0.3 to 0.5 ms


class TimeSlices:
    """Shares the event loop among all connections of a server."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._round_began_s: float | None = None
        self._waiting: deque[tuple[socket.socket, Callable[[], object]]] = deque()

    def are_short(self, took_s: float) -> bool:
        """Return whether a time slice must end after `took_s`, because this iteration is long."""
        if took_s < SHORT_SLICE_S:
            return False  # the common case, which needs no callback at the end of the iteration
        now_s = self._loop.time()
        if self._round_began_s is None:
            self._round_began_s = now_s
            self._loop.call_soon(self._end_round)
        return now_s - self._round_began_s > ROUND_S

    def _end_round(self) -> None:
        self._round_began_s = None

    def wait(self, connection: socket.socket, read: Callable[[], object]) -> None:
        """Queue a call of `read` for a connection without a session."""
        if not self._waiting:
            self._loop.call_soon(self._serve_waiting)
        self._waiting.append((connection, read))

    def _serve_waiting(self) -> None:
        count = min(LOGINS_PER_ROUND, len(self._waiting))
        served = [self._waiting.popleft() for _ in range(count)]
        if self._waiting:
            self._loop.call_soon(self._serve_waiting)
        for connection, read in served:
            if connection.fileno() >= 0:
                read()
