"""The memory budget: how much data all connections together may hold in memory.

Each connection has a `Share` of the budget. 128 KiB are reserved for it, so small commands never
wait. More is granted in pieces of 1 MiB, which a connection keeps while it is busy, and a
connection gets no more than it leaves free for others. A write reserves memory for all its data
before its first R2T, so it can always finish.

When the budget is exhausted, connections wait in a queue. Two at a time may exceed the budget, each
for a different disk. Without that, connections that each have half of what they need would
deadlock. One disk gets at most half of the budget, because a disk that hangs keeps the memory of
its commands. The connections of one session exceed the budget together, because the memory of one
may be waiting for a command that is still in the socket of another.

This module only does the accounting. It allocates nothing.
"""

from collections import Counter
from collections.abc import Callable, Collection

from ...config.model import MIN_MEMORY_LIMIT_BYTES

MIB = 1 << 20
OWN_LENGTH = 128 * 1024  # bytes that every connection always has
PIECE_LENGTH = MIB
EXCEEDING_MAX = 2  # connections that may exceed the budget at the same time
# Set aside for the connections that exceed the budget: each may need the longest command and the
# data that follows it.
RESERVE_LENGTH = EXCEEDING_MAX * 20 * MIB
_LARGEST_DEFAULT_BYTES = 1024 * MIB
_MUCH_LENGTH = 16 * MIB
# The memory that the server, the web UI and a backup need in addition to the budget.
_PROCESSES_BYTES = 256 * MIB


def default_limit_bytes(host_bytes: int) -> int:
    """Return the default budget: half of the memory that the process may use, within bounds."""
    return max(MIN_MEMORY_LIMIT_BYTES, min(host_bytes // 2, _LARGEST_DEFAULT_BYTES))


def needed_host_bytes(configured_limit_bytes: int | None) -> int:
    """Return the least memory in which the server can use its whole budget during a backup."""
    if configured_limit_bytes is None:
        return 2 * _PROCESSES_BYTES  # the default budget is half of the memory
    return _PROCESSES_BYTES + configured_limit_bytes


def _nothing() -> None:
    pass


class MemoryBudget:
    """The budget of a server. It is `short` while a connection waits for memory or exceeds it."""

    __slots__ = (
        "_excess_has_ended",
        "_least_free_length",
        "_length_for_one",
        "exceeding",
        "free_length",
        "length",
        "short",
        "taken",
        "waiting",
    )

    def __init__(self, limit_bytes: int) -> None:
        self.length = limit_bytes - RESERVE_LENGTH
        self.free_length = self._least_free_length = self.length
        self._length_for_one = self.length // 2
        self.taken: Counter[object] = Counter()  # bytes by disk, not counting any OWN_LENGTH
        # Both map a share to the disk that its data is for. `waiting` is in the order of arrival.
        self.waiting: dict[Share, object] = {}
        self.exceeding: dict[Share, object] = {}
        self._excess_has_ended = False
        self.short = False

    @property
    def used_length(self) -> int:
        return self.length - self.free_length

    def is_past_peak(self) -> bool:
        """Return whether usage has fallen far enough below its peak to trim the heap."""
        past = self._excess_has_ended or self.free_length - self._least_free_length > _MUCH_LENGTH
        self._excess_has_ended = False
        if past or self.free_length < self._least_free_length:
            self._least_free_length = self.free_length
        return past

    def left_for(self, disk: object) -> int:
        """Return how many more bytes the budget allows for a disk, or in total if that is None."""
        if disk is None:
            return self.free_length
        return min(self.free_length, self._length_for_one - self.taken[disk])

    def may_exceed(self, disk: object) -> bool:
        """Return whether a connection may exceed the budget with data for this disk."""
        return len(self.exceeding) < EXCEEDING_MAX and disk not in self.exceeding.values()

    def end_excess(self, share: Share) -> None:
        """Record that a share has freed its excess memory, which `free_length` does not track."""
        del self.exceeding[share]
        self._excess_has_ended = True

    def is_next(self, share: Share, disk: object) -> bool:
        """Return whether it is this share's turn.

        That is so unless an earlier share waits for the same disk, or is allowed to exceed the
        budget.
        """
        for first, wanted in self.waiting.items():
            if first is share:
                break
            if wanted is disk or self.may_exceed(wanted):
                return False
        return True

    def changed(self) -> None:
        """Let the next waiting shares retry, because memory was freed or the queue has changed."""
        self.short = bool(self.waiting or self.exceeding)
        notified = set()
        for share, disk in self.waiting.items():
            if disk not in notified:
                notified.add(disk)
                share.retry()
            if self.may_exceed(disk):
                break


class Share:
    """One connection's share of the budget. `room` is how many bytes it may hold now."""

    __slots__ = ("_budget", "_disk", "retry", "room", "siblings")

    def __init__(self, budget: MemoryBudget, retry: Callable[[], None]) -> None:
        """`retry` is called when a failed `ask` may succeed."""
        self._budget = budget
        self._disk: object = None  # the disk that memory beyond OWN_LENGTH is charged to
        self.retry = retry
        self.room = OWN_LENGTH
        self.siblings: Collection[Share] = ()  # the session's shares, if it has several connections
        budget.free_length -= OWN_LENGTH

    def ask(self, length: int, *, stuck: bool, disk: object = None) -> bool:
        """Try to grow the share to `length` bytes in total, for data of `disk`.

        `stuck` means that no running command of the connection will free memory. In that case, the
        share joins the queue if there is not enough.
        """
        if length <= self.room:
            return True
        budget = self._budget
        if self in budget.exceeding:
            if stuck and budget.exceeding[self] is not disk:
                budget.exceeding[self] = disk
                budget.changed()
            return stuck
        more = -(-(length - self.room) // PIECE_LENGTH) * PIECE_LENGTH
        left = budget.left_for(disk)
        if not stuck:
            # Leave at least as much free for other connections as this share would then have.
            taken = self.room - OWN_LENGTH
            if budget.short or taken + more > left - more:
                return False
        elif any(sibling in budget.exceeding for sibling in self.siblings):
            return self._exceed(disk)
        elif not budget.is_next(self, disk):
            return self._wait(disk)
        elif more > left:
            return self._exceed(disk) if budget.may_exceed(disk) else self._wait(disk)
        self._take(more, disk)
        if self in budget.waiting:
            del budget.waiting[self]
            budget.changed()
        return True

    def _take(self, more: int, disk: object) -> None:
        """Take `more` bytes, or return some if negative, and charge the whole share to `disk`."""
        budget = self._budget
        taken = self.room - OWN_LENGTH
        budget.taken[self._disk] -= taken
        if not budget.taken[self._disk]:
            del budget.taken[self._disk]
        if taken + more:
            budget.taken[disk] += taken + more
        budget.free_length -= more
        self.room += more
        self._disk = disk

    def _exceed(self, disk: object) -> bool:
        budget = self._budget
        budget.exceeding[self] = disk
        budget.waiting.pop(self, None)
        budget.changed()
        for sibling in self.siblings:
            if sibling in budget.waiting:
                sibling.retry()
        return True

    def _wait(self, disk: object) -> bool:
        budget = self._budget
        before = budget.waiting.get(self, disk)
        budget.waiting[self] = disk
        budget.short = True
        if before is not disk:
            budget.changed()  # a share that waits for the former disk may now be first in line
        return False

    def release_unused(self, held: int) -> None:
        """Give the memory that is not needed for `held` bytes back to the budget."""
        budget = self._budget
        spare = (self.room - max(held, OWN_LENGTH)) // PIECE_LENGTH * PIECE_LENGTH
        ended = self in budget.exceeding and held <= self.room
        if spare > 0:
            self._take(-spare, self._disk)
        if ended:
            budget.end_excess(self)
        if ended or spare > 0:
            budget.changed()

    def stop_waiting(self) -> None:
        """Leave the queue of shares that are waiting for memory."""
        if self in self._budget.waiting:
            del self._budget.waiting[self]
            self._budget.changed()

    def close(self) -> None:
        """Give the whole share back to the budget. Idempotent."""
        if self.room:
            self._take(OWN_LENGTH - self.room, None)
            self._budget.free_length += OWN_LENGTH
            self.room = 0
        self._leave()

    def keep(self, held: int) -> None:
        """Shrink the share of a closed connection to the `held` bytes of its running commands."""
        self._take(max(held, OWN_LENGTH) - self.room, self._disk)
        self._leave()

    def _leave(self) -> None:
        budget = self._budget
        self.retry = _nothing  # breaks a reference cycle
        budget.waiting.pop(self, None)
        if self in budget.exceeding:
            budget.end_excess(self)
        budget.changed()
