"""The task set of a logical unit: which tasks exist, and which are blocked (SAM-6 clause 8).

A write that the store is working on cannot be stopped. If it is aborted, or a new reservation
forbids it, it becomes *stale*: an initiator that has learned of this must not see the write change
the disk afterwards. That may be any initiator, or the same one on another path, so all commands
that overlap a stale write wait for it. They wait in the task set rather than for its range lock, so
that an initiator's retries do not use up the queue slots. Aborts, resets and logins do not wait,
because an initiator that gets no response to them drops the session and loses its other disks.
A read becomes stale for the same reasons. Nothing waits for it (see `range_locks`).

Long commands (VERIFY, WRITE SAME, UNMAP, ORWRITE, GET LBA STATUS) run in parts, and a logical unit
runs only one part that writes and one that reads at a time. A 16-byte CDB can demand a lot of
memory and time, and this keeps many such commands from needing more than two do.
"""

from asyncio import Future, get_running_loop, sleep, timeout
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager

from ..sense import ReservationConflict
from ..task import PART_OF_COPY, Nexus, Task, TaskAborted, TaskAttribute, TaskState
from .queue_slots import Slots, SlotsByKind, stop_waiting
from .slow_path import Reason, SlowPath
from .write_back import WriteBack

QUIESCE_TIMEOUT_S = 15.0  # initiators time out a command after 30 s (Linux) or 60 s (Windows)
IO_IN_PROGRESS = "still has I/O in progress; try again when its storage responds"


class Waiters:
    """Coroutines that are waiting for a change. Each checks its own condition when it is woken."""

    __slots__ = ("_futures",)

    def __init__(self) -> None:
        self._futures: list[Future[None]] = []

    async def wait(self) -> None:
        future = get_running_loop().create_future()
        self._futures.append(future)
        await future

    def wake(self) -> None:
        if self._futures:
            futures, self._futures = self._futures, []
            for future in futures:
                if not future.done():
                    future.set_result(None)


# The attributes of the older tasks that block a task, by its own attribute (SAM-6 clause 8.6).
# UNTAGGED behaves like SIMPLE. A HEAD OF QUEUE task blocks even older tasks, because it enters the
# task set at its head.
_SIMPLE_WAITS_FOR = frozenset({TaskAttribute.ORDERED})
_WAITS_FOR_OLDER: dict[int, frozenset[int]] = {
    TaskAttribute.UNTAGGED: _SIMPLE_WAITS_FOR,
    TaskAttribute.SIMPLE: _SIMPLE_WAITS_FOR,
    TaskAttribute.ORDERED: frozenset(TaskAttribute),
    TaskAttribute.HEAD_OF_QUEUE: frozenset(),
    PART_OF_COPY: frozenset(),
}
_ORDERING = frozenset({TaskAttribute.ORDERED, TaskAttribute.HEAD_OF_QUEUE})
# Aliases for the fast path, because looking up an enum member is slow
_QUEUED, _RUNNING, _DONE = TaskState.QUEUED, TaskState.RUNNING, TaskState.DONE


class TaskSet:
    """The unfinished tasks of a logical unit, from all nexuses (control mode page: TST=000b)."""

    __slots__ = (
        "_blocked",
        "_ordering",
        "_parts",
        "_stale",
        "_watchers",
        "copied_pieces",
        "lock_waiters",
        "quiesces",
        "slots",
        "slow_path",
        "unfinished",
        "write_back",
    )

    def __init__(self) -> None:
        self.unfinished: dict[Task, None] = {}  # in order of arrival
        self.slow_path = SlowPath()
        self.slots = SlotsByKind()  # for the tasks that use the store, except long commands
        self.write_back = WriteBack()
        self.copied_pieces = Slots(4)  # for copies that hold data in memory for this disk
        # One slot for the parts of long commands that read, and one for those that write.
        self._parts = Slots(1), Slots(1)
        self.lock_waiters: dict[Task, Waiters] = {}  # by the task whose range lock blocks them
        self.quiesces = 0
        self._ordering = 0  # the number of ORDERED and HEAD OF QUEUE tasks
        # Thousands of tasks can be blocked behind a write that hangs. They are therefore woken only
        # by events that may unblock them, not by every task that arrives or ends.
        self._blocked: dict[Task, Future[None]] = {}
        self._watchers = Waiters()  # these wait for tasks to end or to stop running
        # For each stale write: the first and end block that it may change, and a function that
        # returns the error with which its remaining parts fail
        self._stale: dict[Task, tuple[int, int, Callable[[], Exception]]] = {}

    # The life of a task

    def enter(self, task: Task, *, executing: bool) -> None:
        """Add a task. If it was already added when its data transfer began, it keeps its place."""
        if task.attribute in _ORDERING and task not in self.unfinished:
            self._ordering += 1
            self.slow_path.require(Reason.ORDERING, task)
        self.unfinished[task] = None
        if task.state is not _QUEUED:
            task.state = _RUNNING if executing else TaskState.RECEIVING

    def queue(self, task: Task) -> None:
        """Mark a task as QUEUED. It will not use the store before `wait_until_unblocked`."""
        task.state = TaskState.QUEUED
        self._clear_stale(task)
        self._watchers.wake()

    def finish(self, task: Task) -> None:
        """Remove a task that has ended, if it is in the set."""
        task.state = _DONE
        if task in self.write_back.reserved:
            self.write_back.release(task)
        if task not in self.unfinished:
            return
        del self.unfinished[task]
        if self.slow_path:
            if self._ordering:
                self.wake()
                self._ordering -= task.attribute in _ORDERING
            self.slow_path.release(Reason.ORDERING, task)
            self.slow_path.release(Reason.OUTDATED_TASK, task)
            self._clear_stale(task)
        self._watchers.wake()

    def abort(self, tasks: Iterable[Task]) -> None:
        """Mark tasks as aborted, and interrupt their waits.

        A RECEIVING task ends here, and the others end later. Running writes become stale.
        """
        for task in tasks:
            task.aborted = True
            if task.state is TaskState.RECEIVING:
                self.finish(task)
            self.mark_stale([task])
            stop_waiting(task)
            if (woken := self._blocked.get(task)) is not None and not woken.done():
                woken.set_result(None)
        if self._ordering:
            self.wake()
        self._watchers.wake()

    # Blocking

    def is_blocked(self, task: Task) -> bool:
        """Return whether another task, or a quiesce, has to end before this task may run."""
        if self.quiesces or (self._stale and self._overlaps_stale(task)):
            return True
        waits_for = _WAITS_FOR_OLDER[task.attribute]
        if not waits_for or (waits_for is _SIMPLE_WAITS_FOR and not self._ordering):
            return False  # avoids scanning the many tasks that may be waiting for a rate limit
        older = True
        for other in self.unfinished:
            if other is task:
                older = False
            elif other.aborted:
                continue  # an aborted task no longer affects ordering, although it may be stale
            elif other.attribute == TaskAttribute.HEAD_OF_QUEUE or (
                older and other.attribute in waits_for
            ):
                return True
        return False

    async def wait_until_unblocked(self, task: Task) -> None:
        """Wait until the task may run, and mark it as RUNNING. Raises TaskAborted."""
        while not task.aborted and self.is_blocked(task):
            self.write_back.release(task)  # the task that blocks this one may need the room
            await self.wait_for_change(task)
        if task.aborted:
            raise TaskAborted
        task.state = TaskState.RUNNING

    async def wait_for_room(self, task: Task, dirty_bytes: int) -> None:
        """Like `wait_until_unblocked`, but also reserve room under the write-back limit."""
        await self.write_back.acquire(task, dirty_bytes)
        while self.is_blocked(task):
            await self.wait_until_unblocked(task)  # which gives the room up
            self.queue(task)
            await self.write_back.acquire(task, dirty_bytes)
        await self.wait_until_unblocked(task)

    async def acquire_slot(self, task: Task, slots: Slots) -> bool:
        """Wait until the task may run and has a queue slot. Raises TaskAborted.

        Returns whether it had to wait, in which case the caller must repeat its checks.
        """
        if task.aborted:
            raise TaskAborted
        if slots.try_acquire(task):
            return False
        while True:
            self.queue(task)
            await slots.acquire(task)
            if not self.is_blocked(task):
                break
            slots.release(task)  # other tasks can use the slot while this one is blocked
            await self.wait_until_unblocked(task)
        task.state = TaskState.RUNNING
        return True

    async def wait_for_change(self, task: Task) -> None:
        """Wait until the task is aborted or `wake` is called."""
        self._blocked[task] = woken = get_running_loop().create_future()
        try:
            await woken
        finally:
            del self._blocked[task]

    def wake(self) -> None:
        """Make the blocked tasks check their conditions again."""
        for woken in self._blocked.values():
            if not woken.done():
                woken.set_result(None)

    @asynccontextmanager
    async def part(self, task: Task) -> AsyncIterator[None]:
        """Run one part of a long command. Only one reading and one writing part run at a time.

        Raises TaskAborted, or the command's error if it has become stale.
        """
        slot = self._parts[task.row.writes]
        await slot.acquire(task)
        try:
            self.check_may_continue(task)
            yield
            await sleep(0)
        finally:
            slot.release(task)

    @asynccontextmanager
    async def query(self, task: Task) -> AsyncIterator[None]:
        """Run one part of a long command that only queries the store, and holds no range lock.

        Unlike `part`, this first waits for any quiesce to end. After a quiesce, the disk may have
        another store and size.
        """
        if self.quiesces:
            self.queue(task)
            await self.wait_until_unblocked(task)
        slot = self._parts[False]
        await self.acquire_slot(task, slot)
        try:
            yield
            await sleep(0)
        finally:
            slot.release(task)

    @asynccontextmanager
    async def quiesce(self) -> AsyncIterator[None]:
        """Quiesce the disk during the block: wait for its running tasks, and block all others.

        This also waits for a background flush. Raises TimeoutError, and resumes the disk, if the
        wait is so long that initiators would time out.
        """
        with self.paused():
            async with timeout(QUIESCE_TIMEOUT_S):
                await self.stopped(list(self.running()))
                await self.write_back.wait_until_idle()
            yield

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Begin a quiesce, without waiting for the running tasks.

        Tasks that arrive during the block run afterwards, whatever their attribute. Two quiesces do
        not exclude each other.
        """
        quiesce = object()
        self.quiesces += 1
        self.slow_path.require(Reason.QUIESCE, quiesce)
        self.write_back.set_paused(True)
        try:
            yield
        finally:
            self.quiesces -= 1
            self.slow_path.release(Reason.QUIESCE, quiesce)
            self.write_back.set_paused(self.quiesces > 0)
            self.wake()

    # Stale and outdated writes

    def mark_stale(
        self, tasks: Iterable[Task], *, rest: Callable[[], Exception] = ReservationConflict
    ) -> None:
        """Mark those of `tasks` that are running as stale.

        Commands that overlap a stale write wait for it.

        A long write runs no further parts, and a write that is waiting for its range lock does
        not start. Both end with the error that `rest` returns.
        """
        for task in tasks:
            if task.state is not TaskState.RUNNING or task in self._stale:
                continue
            if task.row.writes or task.row.is_persistent_reserve:
                first, end = task.row.blocks(task.cdb)
                self._stale[task] = first, end, rest
                self.slow_path.require(Reason.STALE_WRITE, task)
                stop_waiting(task)  # the task may be waiting for a range lock, or for its next part
            elif task.row.accesses_blocks:
                task.is_stale_read = True
                self.wake_lock_waiters(task)

    def wake_lock_waiters(self, task: Task) -> None:
        """Wake the tasks that are waiting for the range lock that `task` holds."""
        if task in self.lock_waiters:
            self.lock_waiters.pop(task).wake()

    def check_may_continue(self, task: Task) -> None:
        """Raise TaskAborted if a running task is aborted, or its error if it is stale."""
        if task.aborted:
            raise TaskAborted
        if task in self._stale:
            raise self._stale[task][2]()

    def _clear_stale(self, task: Task) -> None:
        if self._stale.pop(task, None) is not None:
            self.slow_path.release(Reason.STALE_WRITE, task)
            self.wake()

    def _overlaps_stale(self, task: Task) -> bool:
        """Return whether a stale task may still change blocks or reservations that `task` uses."""
        row = task.row
        if row.is_persistent_reserve:
            return any(stale.row.is_persistent_reserve for stale in self._stale)
        if not row.accesses_blocks:
            return False
        first, end = row.blocks(task.cdb)
        return any(
            first < its_end and its_first < end
            for stale, (its_first, its_end, _) in self._stale.items()
            if stale.row.writes
        )

    def outdate(self, nexus: Nexus | None = None) -> None:
        """Fail the writes, of one nexus or of all, that have arrived and are not running yet.

        They were meant for content that has been replaced, or for a disk that the nexus has lost.
        """
        for task in self.unfinished:
            if task.state is not TaskState.RUNNING and nexus in (None, task.nexus):
                self.slow_path.require(Reason.OUTDATED_TASK, task)

    def is_outdated(self, task: Task) -> bool:
        """Return whether `outdate` has marked the task."""
        return (Reason.OUTDATED_TASK, task) in self.slow_path

    # Queries

    def select(self, chosen: Callable[[Task], bool]) -> list[Task]:
        """Return the unfinished tasks for which `chosen` is true, oldest first."""
        return [task for task in self.unfinished if chosen(task)]

    def running(self) -> Iterator[Task]:
        """Yield the RUNNING tasks, including aborted ones."""
        return (task for task in self.unfinished if task.state is TaskState.RUNNING)

    def alive(self) -> Iterator[Task]:
        """Yield the unfinished tasks that are not aborted, oldest first."""
        return (task for task in self.unfinished if not task.aborted)

    def oldest_s(self) -> float | None:
        """Return the start time of the store's oldest task or background flush."""
        all_slots = *self.slots.values(), *self._parts
        times_s = [at_s for slots in all_slots for at_s in slots.taken.values()]
        if self.write_back.flushing_since_s is not None:
            times_s.append(self.write_back.flushing_since_s)
        return min(times_s, default=None)

    async def ended(self, tasks: Iterable[Task]) -> None:
        """Wait until all these tasks have ended."""
        for task in tasks:
            while task in self.unfinished:
                await self._watchers.wait()

    async def stopped(self, tasks: Iterable[Task], by: Task | None = None) -> None:
        """Wait until none of these tasks is RUNNING.

        Raises TaskAborted if `by`, the task that is waiting, is aborted.
        """
        for task in tasks:
            while task.state is TaskState.RUNNING:
                if by is not None and by.aborted:
                    raise TaskAborted
                await self._watchers.wait()
