"""The command window of a session (RFC 7143 section 4.2.2.1).

An initiator numbers its commands with CmdSN, and the target executes them in this order. Every PDU
from the target tells which numbers it accepts next, from ExpCmdSN to MaxCmdSN:

    CmdSN    9    10  |  11     12     13     14  |  15    16
             arrived  |  ExpCmdSN       MaxCmdSN  |  not allowed yet

- If 12 arrives before 11, it waits until 11 is here.
- A number outside the window, or one that has arrived before, is ignored.
- An immediate command (I bit) carries the next CmdSN, but does not use it up, and does not wait.

The target decides when to move MaxCmdSN. This one moves it when it answers a command, not when the
command arrives. So the window is the queue depth: it limits how many commands an initiator can have
outstanding. The server limits the memory for their data separately.

There is one connection per session here, so each connection has a window of its own.
"""

from collections.abc import Callable

from .constants import SERIAL_MASK


def serial_distance(later: int, earlier: int) -> int:
    """Return how far `later` is ahead of `earlier`; serial numbers wrap (RFC 1982)."""
    return (later - earlier) & SERIAL_MASK


class CommandWindow:
    """The target's window, and the commands that have arrived before their turn."""

    __slots__ = ("_count", "_counted_to", "_depth", "early", "expected", "limit")

    def __init__(self, first_cmd_sn: int, depth: int) -> None:
        self.expected = first_cmd_sn  # ExpCmdSN
        self.limit = (first_cmd_sn + depth) & SERIAL_MASK  # MaxCmdSN + 1
        self.early: dict[int, Callable[[], None]] = {}  # by CmdSN
        self._depth = depth
        self._count, self._counted_to = 0, first_cmd_sn

    @property
    def max_cmd_sn(self) -> int:
        return (self.limit - 1) & SERIAL_MASK

    def admits(self, cmd_sn: int) -> bool:
        """Whether `cmd_sn` is inside the window and has not arrived yet."""
        inside = serial_distance(cmd_sn, self.expected) < serial_distance(self.limit, self.expected)
        return inside and cmd_sn not in self.early

    def deliver(self, cmd_sn: int, action: Callable[[], None]) -> None:
        """Run `action` in its turn: now or later, or never if the window does not admit it."""
        if not self.admits(cmd_sn):
            return
        if cmd_sn != self.expected:
            self.early[cmd_sn] = action
            return
        self._run(action)
        while (early := self.early.pop(self.expected, None)) is not None:
            self._run(early)

    def _run(self, action: Callable[[], None]) -> None:
        """Count the command first, so that an answer from `action` acknowledges it."""
        self.expected = (self.expected + 1) & SERIAL_MASK
        action()

    def complete(self, credit: int) -> None:
        """Move MaxCmdSN for an answer: by 1, or by 0 if the command was immediate."""
        self.limit = (self.limit + credit) & SERIAL_MASK

    def retract(self) -> None:
        """Undo the count and the `complete` of the current command, because it is rejected.

        A rejected command counts as not received (section 7.3).
        """
        self.expected = (self.expected - 1) & SERIAL_MASK
        self.limit = (self.limit - 1) & SERIAL_MASK

    def widen(self, depth: int) -> None:
        """Allow `depth` commands from now on. No command may be outstanding."""
        self._depth = depth
        self.limit = (self.expected + depth) & SERIAL_MASK

    # Figures, which the numbers contain already: nothing is counted for each command.

    def count(self) -> int:
        """How many commands have arrived. Call it at least once every 2^32: the numbers wrap."""
        self._count += serial_distance(self.expected, self._counted_to)
        self._counted_to = self.expected
        return self._count

    @property
    def outstanding(self) -> int:
        """How many commands have arrived and are not answered."""
        return self._depth - serial_distance(self.limit, self.expected)
