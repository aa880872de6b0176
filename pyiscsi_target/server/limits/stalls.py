"""Detects initiators that stall in the middle of a transfer, and so tie up memory."""

from ...iscsi.target.session import Awaited
from ..close_reason import CloseReason


class StallWatch:
    """Measures how long the initiator of a connection has made no progress."""

    __slots__ = ("_owed", "sent_at_s")

    def __init__(self, now_s: float) -> None:
        self.sent_at_s = now_s  # when the socket last accepted data, or became full
        # For each Data-Out sequence or PDU that the initiator must send (`TargetSession.awaited`):
        # its progress, and when that last changed.
        self._owed: dict[object, tuple[int, float]] = {}

    def overdue(
        self, now_s: float, timeout_s: float, *, unread: bool, owed: Awaited
    ) -> CloseReason | None:
        """Return the reason to close if a transfer has stalled for over `timeout_s`, or None.

        Call this about once a second. `unread` is whether responses are waiting to be sent. `owed`
        is `TargetSession.awaited`.
        """
        if unread and now_s - self.sent_at_s > timeout_s:
            return CloseReason.RESPONSES_UNREAD
        before, self._owed = self._owed, {}
        for key, length in owed.items():
            known = before.get(key)
            self._owed[key] = known if known is not None and known[0] == length else (length, now_s)
            if now_s - self._owed[key][1] > timeout_s:
                return CloseReason.DATA_MISSING
        return None
