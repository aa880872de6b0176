"""The command window of a session (RFC 7143 section 4.2.2.1).

An initiator numbers its commands with CmdSN, and the target delivers them in this order. Every PDU
from the target advertises the numbers that it accepts next, from ExpCmdSN to MaxCmdSN:

    CmdSN    9    10  |  11     12     13     14  |  15    16
             arrived  |  ExpCmdSN       MaxCmdSN  |  not allowed yet

- If 12 arrives before 11, it waits for 11.
- A number outside the window, or a duplicate, is ignored.
- An immediate command (I bit) carries the next CmdSN, but neither consumes it nor waits.

The target decides when MaxCmdSN advances. Here it advances with the response to a command, not with
its arrival. The window is therefore the queue depth: it limits how many commands an initiator can
have outstanding. The server limits the memory for their data separately.
"""

from collections.abc import Iterator

from .constants import SERIAL_MASK


def serial_distance(later: int, earlier: int) -> int:
    """Return how far `later` is ahead of `earlier`; serial numbers wrap (RFC 1982)."""
    return (later - earlier) & SERIAL_MASK


def precedes(earlier: int, later: int) -> bool:
    """Return whether one serial number is lower than another."""
    return 0 < serial_distance(later, earlier) < (1 << 31)


class CommandWindow:
    """ExpCmdSN, MaxCmdSN, and the requests that have arrived ahead of ExpCmdSN."""

    __slots__ = ("_count", "_counted_to", "_depth", "early", "expected", "limit")

    def __init__(self, first_cmd_sn: int, depth: int) -> None:
        self.expected = first_cmd_sn  # ExpCmdSN
        self.limit = (first_cmd_sn + depth) & SERIAL_MASK  # MaxCmdSN + 1
        self.early: dict[int, object] = {}  # requests by CmdSN; None for an aborted one
        self._depth = depth
        self._count, self._counted_to = 0, first_cmd_sn

    @property
    def max_cmd_sn(self) -> int:
        return (self.limit - 1) & SERIAL_MASK

    def accepts(self, cmd_sn: int) -> bool:
        """Return whether `cmd_sn` is inside the window and has not arrived yet."""
        inside = serial_distance(cmd_sn, self.expected) < serial_distance(self.limit, self.expected)
        return inside and cmd_sn not in self.early

    def add(self, cmd_sn: int, request: object) -> None:
        """Add a request, unless the window does not accept it."""
        if self.accepts(cmd_sn):
            self.early[cmd_sn] = request

    def take(self) -> object:
        """Remove and return the request at ExpCmdSN, or None if it has not arrived."""
        if self.expected not in self.early:
            return None
        due = self.early.pop(self.expected)
        self.expected = (self.expected + 1) & SERIAL_MASK
        return due

    def skip_aborted(self) -> None:
        """Move the window past the requests at ExpCmdSN that were aborted before they were due."""
        while self.early.get(self.expected, True) is None:
            self.take()
            self.complete(1)

    @property
    def first_missing(self) -> int:
        """The lowest CmdSN that has not arrived."""
        missing = self.expected
        while missing in self.early:
            missing = (missing + 1) & SERIAL_MASK
        return missing

    def has_gap_before(self, cmd_sn: int) -> bool:
        """Return whether a lower CmdSN than this one is inside the window and has not arrived."""
        missing = self.first_missing
        return 0 < serial_distance(cmd_sn, missing) <= serial_distance(self.limit, missing)

    def receive(self, cmd_sn: int, request: object) -> Iterator[object]:
        """Add a request, unless the window does not accept it, and yield all that are now due.

        ExpCmdSN advances before each request is yielded, so that the response acknowledges the
        request.
        """
        self.add(cmd_sn, request)
        while self.expected in self.early:
            yield self.take()

    def complete(self, credit: int) -> None:
        """Advance MaxCmdSN for a response: by 1, or by 0 if the command was immediate."""
        self.limit = (self.limit + credit) & SERIAL_MASK

    def retract(self) -> None:
        """Undo `receive` and `complete` for a rejected request: it counts as not received (7.3)."""
        self.expected = (self.expected - 1) & SERIAL_MASK
        self.limit = (self.limit - 1) & SERIAL_MASK

    def widen(self, depth: int) -> None:
        """Allow `depth` commands from now on. No command may be outstanding."""
        self._depth = depth
        self.limit = (self.expected + depth) & SERIAL_MASK

    # Statistics. They are derived from the sequence numbers, so commands need no counters.

    def count(self) -> int:
        """Return how many commands have arrived. Call it at least once per 2^32 commands."""
        self._count += serial_distance(self.expected, self._counted_to)
        self._counted_to = self.expected
        return self._count

    @property
    def outstanding(self) -> int:
        """The number of commands that have been delivered and have no response yet."""
        return self._depth - serial_distance(self.limit, self.expected)
