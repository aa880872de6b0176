"""How connections share the event loop, so that many of them cannot delay a command for long.

When the long turns of one round have taken 20 ms, the other turns of this round end after 0.4 ms.
Of the connections without a session, eight are served in each round.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable

ROUND_S = 0.02  # after which turns are short
SHORT_TURN_S = 0.0004
LOGINS_PER_ROUND = 8  # each takes 0.3 to 0.5 ms


class TimeSlices:
    """The turns of all connections of a server."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._round_began_s: float | None = None
        self._waiting: deque[tuple[socket.socket, Callable[[], object]]] = deque()

    def are_short(self, took_s: float) -> bool:
        """Whether a turn that has taken `took_s` must end because this round takes too long."""
        if took_s < SHORT_TURN_S:
            return False  # the usual case, without a callback at the end of the round
        now_s = self._loop.time()
        if self._round_began_s is None:
            self._round_began_s = now_s
            self._loop.call_soon(self._end_round)
        return now_s - self._round_began_s > ROUND_S

    def _end_round(self) -> None:
        self._round_began_s = None

    def wait(self, connection: socket.socket, read: Callable[[], object]) -> None:
        """Call `read` of a connection without a session when it is its turn."""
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
