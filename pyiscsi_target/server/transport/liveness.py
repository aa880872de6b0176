"""Path liveness: whether the initiator may have abandoned a connection.

A multipath initiator retries unanswered commands on another path, and then writes newer data. An
old write that starts after that would destroy the newer data. A write therefore starts only if its
initiator was on this path less than 5 s ago; no common initiator abandons a path sooner.

Three things put a path in doubt: silence while commands are waiting, data that the server has left
unread for lack of memory, and a pause of the server itself. The reply to a ping ends the doubt,
because it arrives after everything that was sent before. So does a command that acknowledges a
response sent after the ping, which covers initiators that ignore pings. Until then, commands that
change something get a unit attention: a live initiator retries them immediately, and nothing has to
be kept for a dead one.

The TCP acknowledgement of the ping would arrive sooner, but it only proves that the host's kernel
is running, not that the initiator still wants its commands.

A ping waits behind the responses that were sent before it, which can take long on a slow link. An
initiator that is still reading those is neither reported as not responding nor timed out.

While someone watches the status, reservation holders are *polled*: pinged after `PING_S` of
silence. A reply is a sign of life, and must count as one, because Linux sends no keepalives while
it receives pings. A missing reply is only displayed: it starts no timeout and raises no alert.
"""

import socket
from contextlib import suppress

from .tcp_info import tcp_state

PING_S = 1.0  # the server pings after it has been unsure of a path for this long
PATH_TIMEOUT_S = 5.0  # the shortest path timeout of a multipath initiator
# A path is in doubt after this long. The margin is needed because checks run once a second.
DOUBT_S = PATH_TIMEOUT_S - 1.0
NO_RESPONSE_S = 3.0  # an initiator is reported as not responding this long after a ping
# How long a closed socket may wait for an acknowledgement. This is the default of ping_timeout_s.
LINGER_MS = 15_000
# An initiator counts as reading its responses once TCP has acknowledged this many more bytes. The
# kernel of a hung initiator still acknowledges pings, but those add up to far fewer bytes.
READING_BYTES = 4096


class PathLiveness:
    """What the server knows about the initiator on one connection.

    In the methods, `received_at_s` is when the initiator last sent anything, and `waits` is whether
    it has outstanding commands.
    """

    __slots__ = (
        "_acknowledged_bytes",
        "_asked_at_s",
        "_pinged_at_s",
        "_polled_at_s",
        "_stopped_at_s",
        "_unread_since_s",
        "checked_at_s",
        "timeout_began_s",
    )

    def __init__(self, now_s: float) -> None:
        self.checked_at_s = now_s
        self._pinged_at_s = self._stopped_at_s = float("-inf")
        # When the initiator was first asked for a reply after it fell silent. Pings for the status
        # display (polls) do not count.
        self._asked_at_s = float("-inf")
        self._polled_at_s = float("-inf")  # when the oldest unanswered poll was sent
        self.timeout_began_s: float | None = None  # None unless the ping timeout is running
        # While a ping is unanswered, the bytes that the initiator's TCP had acknowledged when it
        # was last seen reading responses. Otherwise None.
        self._acknowledged_bytes: int | None = None
        # The data that is read next may have been waiting since this time. None if it is fresh.
        self._unread_since_s: float | None = None

    def left_unread(self, now_s: float) -> None:
        """Record that the server has stopped reading."""
        self._stopped_at_s = now_s
        if self._unread_since_s is None:
            self._unread_since_s = now_s

    def checked(self, now_s: float) -> None:
        """Record a liveness check. A long gap since the last means that the server was paused.

        Whichever runs first after a pause, the timer or the socket's callback, detects it here.
        """
        if now_s - self.checked_at_s > PATH_TIMEOUT_S:
            self._stopped_at_s = now_s
            if self._unread_since_s is None or self._unread_since_s > self.checked_at_s:
                self._unread_since_s = self.checked_at_s
        self.checked_at_s = now_s

    def responses_were_read(self, now_s: float) -> None:
        """Record that the initiator has read responses, which shows that it is alive."""
        if self._unread_since_s is not None:
            self._unread_since_s = now_s

    def pinged(self, now_s: float) -> None:
        """Record that a ping was sent. Only the reply to the newest ping counts."""
        self._pinged_at_s = now_s

    def answered(self) -> None:
        """Record the reply to the last ping. All data after the reply is newer than that ping."""
        self.timeout_began_s = None
        if self._stopped_at_s <= self._pinged_at_s:
            self._unread_since_s = None
        elif self._unread_since_s is not None:
            # The server stopped reading again after the ping. The unread data is still newer than
            # the ping, which a response fence may have sent after `_unread_since_s`.
            self._unread_since_s = max(self._unread_since_s, self._pinged_at_s)

    def asked(self, now_s: float, received_at_s: float) -> None:
        """Record that the initiator owes a reply, for `is_responding`."""
        if self._asked_at_s <= received_at_s:
            self._asked_at_s = now_s

    def polled(self, now_s: float, received_at_s: float) -> None:
        """Record a poll: a ping for the status display, which affects only `appears_alive`."""
        if self._polled_at_s <= received_at_s:
            self._polled_at_s = now_s

    def extend_timeout(self, now_s: float) -> None:
        """Restart the ping timeout if it is running, because the initiator could not reply yet."""
        if self.timeout_began_s is not None:
            self.timeout_began_s = now_s

    def has_timed_out(self, now_s: float, timeout_s: float) -> bool:
        return self.timeout_began_s is not None and now_s - self.timeout_began_s > timeout_s

    def watch_reading(self, now_s: float, received_at_s: float, connection: socket.socket) -> None:
        """Give an initiator that owes a reply more time if it is reading earlier responses.

        Without TCP_INFO, the only sign of that is a full socket that becomes writable.
        """
        was_asked = self._asked_at_s > received_at_s or self.timeout_began_s is not None
        was_polled = self._polled_at_s > received_at_s
        if not (was_asked or was_polled):
            self._acknowledged_bytes = None
            return
        state = tcp_state(connection)
        if state is None:
            return
        if self._acknowledged_bytes is None:
            self._acknowledged_bytes = state.acknowledged_bytes
        elif state.acknowledged_bytes - self._acknowledged_bytes >= READING_BYTES:
            self._acknowledged_bytes = state.acknowledged_bytes
            if was_polled:
                self._polled_at_s = now_s
            if was_asked:
                self._asked_at_s = now_s
                self.extend_timeout(now_s)

    def is_responding(self, now_s: float, received_at_s: float) -> bool:
        """Return False if the initiator has sent nothing for `NO_RESPONSE_S` since a ping."""
        return not _is_overdue(self._asked_at_s, now_s, received_at_s)

    def appears_alive(self, now_s: float, received_at_s: float) -> bool:
        """Like `is_responding`, but also return False if a status poll is overdue."""
        is_overdue = _is_overdue(self._polled_at_s, now_s, received_at_s)
        return self.is_responding(now_s, received_at_s) and not is_overdue

    def is_doubtful(self, now_s: float, received_at_s: float, *, waits: bool) -> bool:
        """Return whether the initiator may have abandoned the connection."""
        return self._uncertain_s(now_s, received_at_s, waits) > DOUBT_S

    def needs_ping(self, now_s: float, received_at_s: float, *, waits: bool) -> bool:
        """Return whether a new ping is needed.

        A slow initiator is first given time to reply to the previous ping.
        """
        uncertain_s = self._uncertain_s(now_s, received_at_s, waits)
        pinged_s = now_s - self._pinged_at_s
        is_too_old = pinged_s > DOUBT_S and self._stopped_at_s > self._pinged_at_s
        return uncertain_s > PING_S and (pinged_s >= uncertain_s or is_too_old)

    def _uncertain_s(self, now_s: float, received_at_s: float, waits: bool) -> float:
        if self._unread_since_s is not None:
            return now_s - self._unread_since_s
        return now_s - received_at_s if waits else 0.0


def has_full_window(connection: socket.socket) -> bool:
    """Return whether the peer has acknowledged all sent data, but has no room for unsent data."""
    state = tcp_state(connection)
    return state is not None and state.unsent_bytes > 0 and not state.unacknowledged


def limit_lingering(connection: socket.socket) -> None:
    """Let Linux discard a closed socket whose peer turns out to be off (see `ABANDONED`)."""
    with suppress(AttributeError, OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, LINGER_MS)


def _is_overdue(pinged_at_s: float, now_s: float, received_at_s: float) -> bool:
    return pinged_at_s > received_at_s and now_s - pinged_at_s >= NO_RESPONSE_S
