"""The memory of one connection: buffers for data-in, and accounting for everything else.

Reads that complete immediately take slices of an arena, of which a connection usually needs one per
wake-up. The arena is reused once all responses have been sent, so individual buffers need no
bookkeeping. A command that has to wait may outlive the arena, and therefore has its own memory. If
that is large, it is a whole arena.
"""

from collections.abc import Callable

from ...iscsi.framing import BufferPool
from ...util.memory import page_aligned
from .memory_budget import OWN_LENGTH, MemoryBudget, Share

ARENA_LENGTH = 2 * 1024 * 1024  # bytes for the data-in of one wake-up
UNSENT_LENGTH_MAX = 8 * 1024 * 1024  # unsent bytes above which no more commands start
ARENAS_KEPT = 8  # how many free arenas the server keeps for reuse


def _no_disk() -> None:
    pass


class ConnectionMemory:
    """The data-in buffers of a connection, and its share of the memory budget.

    - `unsent_length`: bytes that are waiting to be sent
    - `pending_length`: bytes of commands that are running or receiving their data
    - `received_length`: received bytes that have not been handled yet
    """

    __slots__ = (
        "_arena",
        "_disk_in_use",
        "_full_arenas",
        "_used",
        "budget",
        "buffers",
        "pending_length",
        "received_length",
        "share",
        "unsent_length",
    )

    def __init__(
        self,
        pool: BufferPool,
        budget: MemoryBudget,
        retry: Callable[[], None],
        disk_in_use: Callable[[], object],
    ) -> None:
        """`retry` is called when memory that was denied may have become available.

        `disk_in_use` returns the disk that the data in memory belongs to.
        """
        self.buffers = pool
        self._arena: memoryview | None = None
        self._used = 0
        self._full_arenas: list[memoryview] = []  # reused once everything has been sent
        self.budget = budget
        self.share = Share(budget, retry)
        self._disk_in_use = disk_in_use
        self.unsent_length = self.pending_length = self.received_length = 0

    def allocate(self, length: int) -> memoryview:
        """Return an uninitialized buffer that is valid until it has been sent.

        A full arena is kept for reuse if the connection's share allows it. Otherwise it is freed
        with the last of its slices.
        """
        self.unsent_length += length
        arena, start = self._arena, self._used
        end = start + length
        if arena is None or end > ARENA_LENGTH:
            if length > ARENA_LENGTH:
                return page_aligned(length)
            if arena is not None and (len(self._full_arenas) + 1) * ARENA_LENGTH <= self.share.room:
                self._full_arenas.append(arena)
            arena = self._arena = self.buffers.take()
            start, end = 0, length
        self._used = end
        return arena[start:end]

    @property
    def has_arena_data(self) -> bool:
        """Whether the data of a read that completed immediately may still be unsent."""
        return self._used > 0

    def take_back(self, length: int) -> None:
        """Free the buffer that was allocated last, which has this length."""
        self.unsent_length -= length
        if length <= ARENA_LENGTH:
            self._used -= length

    def hold_until_sent(self, length: int, arena: memoryview | None) -> None:
        """Count the data-in of a command that had to wait as unsent.

        `arena` is the pooled buffer that holds the data, if any. It can be reused once it is sent.
        """
        self.unsent_length += length
        # Limit `_full_arenas`, because it is emptied only when all responses have been sent. For a
        # host that reads steadily, that may never happen.
        if arena is not None and len(self._full_arenas) < ARENAS_KEPT:
            self._full_arenas.append(arena)

    def all_sent(self) -> None:
        """Release the buffers, because all responses have been sent."""
        self.unsent_length = 0
        if self._arena is not None:
            self.buffers.give(self._arena)
            self._arena = None
            self._used = 0
        while self._full_arenas:
            self.buffers.give(self._full_arenas.pop())

    def some_unsent(self, length: int) -> None:
        """Record that `length` bytes are still unsent. The arena stays in use until none are."""
        self.unsent_length = max(length, self._used)

    def may_begin(self, length: int, disk: object) -> bool:
        """Return whether there is memory for a command on `disk` with `length` bytes of data."""
        held = self.unsent_length + self.pending_length
        if held and self.share in self.budget.exceeding:
            return False  # a connection that exceeds the budget must finish its commands first
        return self.unsent_length <= UNSENT_LENGTH_MAX and self.share.ask(
            held + length, stuck=not held, disk=disk
        )

    def may_read(self, waiting_length: int, commands_wait: bool) -> bool:
        """Return whether there is memory to read more. `waiting_length` is the backlog's data."""
        active_length = self.unsent_length + self.pending_length
        held = active_length + self.received_length + waiting_length
        if self.budget.short:
            self.release_unused(waiting_length)
            if held <= self.share.room and (active_length or not commands_wait):
                self.share.stop_waiting()
        return self.unsent_length <= UNSENT_LENGTH_MAX and (
            held <= self.share.room or self.share.ask(held, stuck=True, disk=self._disk_in_use())
        )

    def release_unused(self, waiting_length: int) -> None:
        """Give the memory that is not in use back to the budget."""
        if self.share.room > OWN_LENGTH or self.share in self.budget.exceeding:
            held = self.unsent_length + self.pending_length + self.received_length
            self.share.release_unused(held + waiting_length)
            self._full_arenas.clear()

    def close(self) -> None:
        """Release what a closed connection no longer needs. Running commands count until `end`."""
        self._arena = None
        self._full_arenas.clear()
        self._disk_in_use = _no_disk  # breaks a reference cycle
        self.share.keep(self.pending_length)

    def end(self) -> None:
        """Give the whole share back to the budget, because the last command has ended."""
        self.share.close()
