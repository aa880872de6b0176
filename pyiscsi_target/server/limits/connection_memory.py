"""The memory of one connection: buffers for data-in, and an account of everything else.

Data-in memory is one buffer (an arena) for each turn of the connection, or several for large reads.
Reads take slices of it. When all answers are sent, the arena is used again, so there is no
bookkeeping for single buffers. A command that runs as a task has memory of its own, because it may
take longer than the turn. If that is large, it is an arena of its own.
"""

from collections.abc import Callable

from ...iscsi.framing import BufferPool
from ...util.memory import page_aligned
from .memory_budget import OWN_LENGTH, MemoryBudget, Share

ARENA_LENGTH = 2 * 1024 * 1024  # bytes for the data-in of one wake-up
UNSENT_LENGTH_MAX = 8 * 1024 * 1024  # unsent bytes above which no more commands begin


def _no_disk() -> None:
    pass


class ConnectionMemory:
    """Buffers for data-in, and the share of the connection in the memory budget.

    `unsent_length`: bytes that wait to be sent. `pending_length`: bytes of running commands and of
    commands whose data is arriving. `received_length`: received bytes that are not handled yet.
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
        """`retry` is called when memory that was refused may be available.

        `disk_in_use` gives the disk to which the data in memory belongs.
        """
        self.buffers = pool
        self._arena: memoryview | None = None
        self._used = 0
        self._full_arenas: list[memoryview] = []  # used again when everything is sent
        self.budget = budget
        self.share = Share(budget, retry)
        self._disk_in_use = disk_in_use
        self.unsent_length = self.pending_length = self.received_length = 0

    def allocate(self, length: int) -> memoryview:
        """An uninitialised buffer, valid until it is sent.

        A full arena is kept if the share of the connection allows it. Otherwise it is freed with
        the last of its slices.
        """
        self.unsent_length += length
        start = self._used
        if self._arena is None or start + length > ARENA_LENGTH:
            if length > ARENA_LENGTH:
                return page_aligned(length)
            kept_length = (len(self._full_arenas) + 1) * ARENA_LENGTH
            if self._arena is not None and kept_length <= self.share.room:
                self._full_arenas.append(self._arena)
            self._arena = self.buffers.take()
            start = 0
        self._used = start + length
        return self._arena[start : start + length]

    def take_back(self, length: int) -> None:
        """The last buffer, which had this length, is not needed."""
        self.unsent_length -= length
        if length <= ARENA_LENGTH:
            self._used -= length

    def hold_until_sent(self, length: int, arena: memoryview | None) -> None:
        """A command that ran as a task is answered with so much data, perhaps in an arena."""
        self.unsent_length += length
        if arena is not None:
            self._full_arenas.append(arena)

    def all_sent(self) -> None:
        """All answers are sent."""
        self.unsent_length = 0
        if self._arena is not None:
            self.buffers.give(self._arena)
            self._arena = None
            self._used = 0
        while self._full_arenas:
            self.buffers.give(self._full_arenas.pop())

    def some_unsent(self, length: int) -> None:
        """`length` bytes are not sent yet. The arena stays until all are."""
        self.unsent_length = max(length, self._used)

    def may_begin(self, length: int, disk: object) -> bool:
        """Whether there is memory for a command of `disk` with `length` bytes of data."""
        held = self.unsent_length + self.pending_length
        if held and self.share in self.budget.exceeding:
            return False  # others wait: it must first finish what it has begun
        return self.unsent_length <= UNSENT_LENGTH_MAX and self.share.ask(
            held + length, stuck=not held, disk=disk
        )

    def may_read(self, waiting_length: int, commands_wait: bool) -> bool:
        """Whether there is memory to read more. `waiting_length`: data in the backlog."""
        active_length = self.unsent_length + self.pending_length
        held = active_length + self.received_length + waiting_length
        if self.budget.short:
            self.give_back(waiting_length)
            if held <= self.share.room and (active_length or not commands_wait):
                self.share.stop_waiting()
        return self.unsent_length <= UNSENT_LENGTH_MAX and (
            held <= self.share.room or self.share.ask(held, stuck=True, disk=self._disk_in_use())
        )

    def give_back(self, waiting_length: int) -> None:
        """Return memory that is not in use to the budget."""
        if self.share.room > OWN_LENGTH or self.share in self.budget.exceeding:
            held = self.unsent_length + self.pending_length + self.received_length
            self.share.give_back(held + waiting_length)
            self._full_arenas.clear()

    def close(self) -> None:
        """The connection is closed. The memory of its running commands counts until `end`."""
        self._arena = None
        self._full_arenas.clear()
        self._disk_in_use = _no_disk  # breaks a reference cycle
        self.share.keep(self.pending_length)

    def end(self) -> None:
        """No command of the connection runs any more."""
        self.share.close()
