"""Whether the host of a connection may have given it up.

A host with several paths repeats on another one what got no answer, and then writes newer data. An
old write that begins after that would destroy the newer data. So a command begins only if its host
was on this path less than 5 s ago; no usual host gives a path up sooner.

Two things make that uncertain: silence while commands wait, and data that the server has not read
for lack of memory. The answer to a ping ends both, because it comes behind all that was sent
before. Until then, commands are refused with BUSY: a host that is there repeats them at once, and
nothing has to be kept for one that is not.

TCP's acknowledgement of the ping would come sooner. But it only proves that the host's kernel runs,
and not that the host still wants what is under way.
"""

PING_S = 1.0  # after which the server asks whether the host is there
PATIENCE_S = 5.0  # of a host with several paths, at least
DOUBT_S = PATIENCE_S - 1.0  # because the server checks each connection every second


class PathLiveness:
    """What the server knows about the host of one connection.

    `heard_at_s` is when it was heard last, `waits` whether commands wait that it has sent.
    `checked_at_s`: when the server last checked the connection.
    """

    __slots__ = ("_pinged_at_s", "_stopped_at_s", "_unread_since_s", "checked_at_s")

    def __init__(self, now_s: float) -> None:
        self.checked_at_s = now_s
        self._pinged_at_s = self._stopped_at_s = float("-inf")
        # What is read next may have been sent at this time. None: it was sent just now.
        self._unread_since_s: float | None = None

    def left_unread(self, now_s: float) -> None:
        """The server does not read from now on."""
        self._stopped_at_s = now_s
        if self._unread_since_s is None:
            self._unread_since_s = now_s

    def notice_standstill(self, now_s: float) -> None:
        """The server may have stood still. Then it has not read since the last check either."""
        if now_s - self.checked_at_s > PATIENCE_S:
            self.left_unread(self.checked_at_s)

    def took_answers(self, now_s: float) -> None:
        """A host that reads slowly has made room for more answers: it is there."""
        if self._unread_since_s is not None:
            self._unread_since_s = now_s

    def pinged(self, now_s: float) -> None:
        """Only the answer to the last ping counts."""
        self._pinged_at_s = now_s

    def answered(self) -> None:
        """The host has answered the last ping. What comes now was sent after that."""
        stopped_since = self._stopped_at_s > self._pinged_at_s
        self._unread_since_s = self._pinged_at_s if stopped_since else None

    def is_doubtful(self, now_s: float, heard_at_s: float, *, waits: bool) -> bool:
        """Whether the host may have given up the connection."""
        return self._uncertain_s(now_s, heard_at_s, waits) > DOUBT_S

    def needs_ping(self, now_s: float, heard_at_s: float, *, waits: bool) -> bool:
        """Whether only the answer to a new ping can tell that the host is there.

        A slow host may take long for the answer to the last one.
        """
        uncertain_s = self._uncertain_s(now_s, heard_at_s, waits)
        pinged_s = now_s - self._pinged_at_s
        is_too_old = pinged_s > DOUBT_S and self._stopped_at_s > self._pinged_at_s
        return uncertain_s > PING_S and (pinged_s >= uncertain_s or is_too_old)

    def _uncertain_s(self, now_s: float, heard_at_s: float, waits: bool) -> float:
        if self._unread_since_s is not None:
            return now_s - self._unread_since_s
        return now_s - heard_at_s if waits else 0.0
