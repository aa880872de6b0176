"""Detects initiators that stall in the middle of a transfer, and so tie up memory."""

from ..close_reason import CloseReason


class StallWatch:
    """Measures how long the initiator of a connection has made no progress."""

    __slots__ = ("_owed", "sent_at_s")

    def __init__(self, now_s: float) -> None:
        self.sent_at_s = now_s  # when the socket last accepted data, or became full
        self._owed: dict[int, tuple[int, float]] = {}  # by task tag: bytes received, and when

    def overdue(
        self, now_s: float, timeout_s: float, *, unread: bool, owed: dict[int, int]
    ) -> CloseReason | None:
        """Return what has stalled for longer than `timeout_s`. Call it about once a second.

        `unread` is whether responses are waiting to be sent. `owed` is `TargetSession.awaited`.
        """
        if unread and now_s - self.sent_at_s > timeout_s:
            return CloseReason.RESPONSES_UNREAD
        before, self._owed = self._owed, {}
        for tag, length in owed.items():
            known = before.get(tag)
            self._owed[tag] = known if known is not None and known[0] == length else (length, now_s)
            if now_s - self._owed[tag][1] > timeout_s:
                return CloseReason.DATA_MISSING
        return None
