"""Which task may run now: task attributes (SAM-6 clause 8) and blocks that two tasks share.

A `TaskSet` holds the tasks that did not finish at once, in the order of their arrival;
`RangeLocks` holds the blocks that they are working on. A command that finishes within `execute`
enters neither: nothing can run between its steps, because everything runs in one event loop.

Long commands (VERIFY, WRITE SAME, UNMAP, ORWRITE, GET LBA STATUS) work part by part, and only one
part at a time runs on a logical unit. A CDB of 16 bytes can ask for a lot of memory and time, so
many such commands must not need more of it at once than one.

A write that the disk works on cannot be stopped. If it is aborted, or a new reservation forbids it,
it is `late`: whoever knows that must not see it change the disk any more. That may be any host, or
the same one on another path. So commands that use its blocks wait for it. Aborts, resets and logins
do not wait, because a host that gets no answer to them gives up the session, and with it all other
disks.
"""

from asyncio import Future, get_running_loop, sleep, timeout
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from ...storage.base import BackingStore
from ..reservations import Access
from ..sense import StatusError
from ..task import PART_OF_COPY, Nexus, Status, Task, TaskAborted, TaskAttribute
from .queue_slots import QueueSlots, stop_waiting

HOLD_TIMEOUT_S = 15.0  # hosts give up a command after 30 s (Linux) or 60 s (Windows)
STILL_WORKS = "still works on commands of hosts; try again when its storage answers"


class _Waiters:
    """Coroutines that wait for a change. Each one checks its own condition when it is woken."""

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


# Which older tasks a task waits for, by its attribute (SAM-6 clause 8.6). UNTAGGED behaves as
# SIMPLE. A task waits for any HEAD OF QUEUE task, even a younger one, because that entered the task
# set at its head.
_SIMPLE_WAITS_FOR = frozenset({TaskAttribute.ORDERED})
_WAITS_FOR_OLDER: dict[int, frozenset[int]] = {
    TaskAttribute.UNTAGGED: _SIMPLE_WAITS_FOR,
    TaskAttribute.SIMPLE: _SIMPLE_WAITS_FOR,
    TaskAttribute.ORDERED: frozenset(TaskAttribute),
    TaskAttribute.HEAD_OF_QUEUE: frozenset(),
    PART_OF_COPY: frozenset(),
}
_BARRIERS = frozenset({TaskAttribute.ORDERED, TaskAttribute.HEAD_OF_QUEUE})


class TaskSet:
    """The unfinished tasks of a logical unit, of all nexuses (control mode page: TST=000b).

    `unfinished` maps a task to whether it executes; False means that its data-out is still being
    transferred. `barriers` counts what may make other tasks wait: ORDERED and HEAD OF QUEUE tasks,
    late and outdated ones, holds, faults on purpose, and rate limits. `places` has the tasks that
    the disk works on, except long ones. `copied_pieces` has the copies that have data in memory for
    this disk.
    """

    __slots__ = (
        "_late",
        "_ordering",
        "_outdated",
        "_part",
        "_queued",
        "_turns",
        "_watchers",
        "barriers",
        "copied_pieces",
        "holds",
        "places",
        "unfinished",
    )

    def __init__(self) -> None:
        self.unfinished: dict[Task, bool] = {}
        self.barriers = 0
        self.places = QueueSlots()
        self.copied_pieces = QueueSlots(4)
        self.holds = 0
        self._ordering = 0  # how many tasks are ORDERED or HEAD OF QUEUE
        self._queued: set[Task] = set()
        # The tasks that wait for their turn. There can be thousands behind a write that hangs, so
        # only what may let them go wakes them, not each task that arrives or ends.
        self._turns: dict[Task, Future[None]] = {}
        self._watchers = _Waiters()  # who waits for the end of tasks
        self._part = QueueSlots(1)
        # With the blocks that each may change, and the status for the rest of a long one
        self._late: dict[Task, tuple[int, int, Status]] = {}
        self._outdated: set[Task] = set()  # which came before the disk got other content

    def enter(self, task: Task, *, executing: bool) -> None:
        """Add a task. One that entered when its transfer began keeps its place."""
        if task not in self.unfinished and task.attribute in _BARRIERS:
            self._ordering += 1
            self.barriers += 1
        self.unfinished[task] = executing

    def finish(self, task: Task) -> None:
        """Remove a task that has ended, if it is here."""
        self._queued.discard(task)
        if self.unfinished.pop(task, None) is None:
            return
        if self._ordering:
            self.wake()
        if task.attribute in _BARRIERS:
            self._ordering -= 1
            self.barriers -= 1
        if task in self._outdated:
            self._outdated.remove(task)
            self.barriers -= 1
        self._forget_late(task)
        self._watchers.wake()

    def _forget_late(self, task: Task) -> None:
        if self._late.pop(task, None) is not None:
            self.barriers -= 1
            self.wake()

    def must_wait(self, task: Task) -> bool:
        """Whether another task, or a hold, has to end before this task may start."""
        if self.holds or (self._late and self._is_held_up(task)):
            return True
        waits_for = _WAITS_FOR_OLDER[task.attribute]
        if not waits_for or (waits_for is _SIMPLE_WAITS_FOR and not self._ordering):
            return False  # without a look at all tasks that wait for a rate limit
        older = True
        for other in self.unfinished:
            if other is task:
                older = False
            elif other.aborted:
                continue  # it has left the task set; it may still be late
            elif other.attribute == TaskAttribute.HEAD_OF_QUEUE or (
                older and other.attribute in waits_for
            ):
                return True
        return False

    def _is_held_up(self, task: Task) -> bool:
        """Whether a late task may still change what this one uses: blocks, or reservations."""
        row = task.row
        if row.access is Access.PERSISTENT:
            return any(late.row.access is Access.PERSISTENT for late in self._late)
        if not row.is_limited:
            return False
        first, end = row.blocks(task.cdb)
        return any(
            first < its_end and its_first < end
            for late, (its_first, its_end, _) in self._late.items()
            if late.row.writes
        )

    def queue(self, task: Task) -> None:
        """Note that the task has not begun: it will wait for its `turn`."""
        self._queued.add(task)
        self._forget_late(task)
        self._watchers.wake()

    def is_queued(self, task: Task) -> bool:
        """Whether the task has not begun."""
        return task in self._queued

    async def turn(self, task: Task) -> None:
        """Return when the task may start. Raises TaskAborted."""
        while not task.aborted and self.must_wait(task):
            await self.change(task)
        self._queued.discard(task)
        if task.aborted:
            raise TaskAborted

    async def place(self, task: Task, store: BackingStore) -> bool:
        """Return when the task may start and has a place on the disk. Raises TaskAborted.

        Returns whether it had to wait, so that everything may have changed.
        """
        if task.aborted:
            raise TaskAborted
        if self.places.take(task, store):
            return False
        while True:
            self.queue(task)
            await self.places.turn(task, store)
            if not self.must_wait(task):
                break
            self.places.leave(task, store)  # others can use it meanwhile
            await self.turn(task)
        self._queued.discard(task)
        return True

    async def change(self, task: Task) -> None:
        """Return when the task was aborted, or after `wake`."""
        self._turns[task] = woken = get_running_loop().create_future()
        try:
            await woken
        finally:
            del self._turns[task]

    def wake(self) -> None:
        """Let waiting tasks check again what they wait for."""
        for woken in self._turns.values():
            if not woken.done():
                woken.set_result(None)

    @asynccontextmanager
    async def part(self, task: Task) -> AsyncIterator[None]:
        """Run one part of a long command, alone among such parts.

        Raises TaskAborted, and StatusError if the rest must not run (`let_all_wait_for`).
        """
        await self._part.turn(task)
        try:
            if task in self._late:
                raise StatusError(self._late[task][2])
            yield
            await sleep(0)
        finally:
            self._part.leave(task)

    def select(self, chosen: Callable[[Task], bool]) -> list[Task]:
        """Return the unfinished tasks for which `chosen` is true, oldest first."""
        return [task for task in self.unfinished if chosen(task)]

    def begun(self) -> Iterator[Task]:
        """Yield the tasks that execute and do not wait for their turn, aborted or not."""
        return (
            task
            for task, executing in self.unfinished.items()
            if executing and task not in self._queued
        )

    def alive(self) -> Iterator[Task]:
        """Yield the unfinished tasks that are not aborted, oldest first."""
        return (task for task in self.unfinished if not task.aborted)

    def abort(self, tasks: Iterable[Task]) -> None:
        """Mark tasks as aborted.

        A task that executes ends by itself. One whose data-out is still being transferred ends
        here. `on_abort` tells whoever makes the task wait. What has begun and may change something
        is late from now on.
        """
        for task in tasks:
            task.aborted = True
            if not self.unfinished[task]:
                self.finish(task)
            self.let_all_wait_for([task])
            if task.on_abort is not None:
                task.on_abort()
            if (woken := self._turns.get(task)) is not None and not woken.done():
                woken.set_result(None)
        if self._ordering:
            self.wake()
        self._watchers.wake()

    def let_all_wait_for(
        self, tasks: Iterable[Task], *, rest: Status = Status.RESERVATION_CONFLICT
    ) -> None:
        """Those of these tasks that have begun, and may change something, are late from now on.

        The parts of a long one that have not begun do not run. It ends with the status `rest`.
        """
        for task in tasks:
            has_begun = self.unfinished.get(task) and task not in self._queued
            if has_begun and _changes(task) and task not in self._late:
                first, end = task.row.blocks(task.cdb)
                self._late[task] = first, end, rest
                self.barriers += 1
                stop_waiting(task)  # for the turn of its next part, which it will not get

    def oldest_s(self) -> float | None:
        """When the oldest task began that the disk works on."""
        return min((*self.places.taken.values(), *self._part.taken.values()), default=None)

    def outdate(self, nexus: Nexus | None = None) -> None:
        """What has come by now, of this nexus or of all, and has not begun, is outdated.

        Its writes will fail, because the disk has other content now, or belongs to others.
        """
        waiting = self.unfinished.keys() - set(self.begun()) - self._outdated
        outdated = {task for task in waiting if nexus is None or task.nexus is nexus}
        self._outdated |= outdated
        self.barriers += len(outdated)

    def is_outdated(self, task: Task) -> bool:
        """Whether the task arrived for other content of the disk, or for a disk that was lost."""
        return task in self._outdated

    def hold(self) -> AbstractAsyncContextManager[None]:
        """See `hold_together`."""
        return hold_together([self])

    async def ended(self, tasks: Iterable[Task]) -> None:
        """Return when all these tasks have ended."""
        for task in tasks:
            while task in self.unfinished:
                await self._watchers.wait()

    async def stopped(self, tasks: Iterable[Task], by: Task | None = None) -> None:
        """Return when none of these tasks uses the disk: it has ended, or will wait for its turn.

        Raises TaskAborted if the task `by`, which waits for this, is aborted.
        """
        for task in tasks:
            while task in self.unfinished and task not in self._queued:
                if by is not None and by.aborted:
                    raise TaskAborted
                await self._watchers.wait()


@asynccontextmanager
async def hold_together(task_sets: Sequence[TaskSet]) -> AsyncIterator[None]:
    """Keep the media of disks unused: wait for the tasks that have begun, and let no other begin.

    Tasks that arrive meanwhile run afterwards, whatever their attribute. Two holds do not exclude
    each other. Raises TimeoutError if the disks do not finish what they work on before the hosts
    lose their patience; then nothing is held.
    """
    for one in task_sets:
        one.holds += 1
        one.barriers += 1
    try:
        async with timeout(HOLD_TIMEOUT_S):
            for one in task_sets:
                await one.stopped(list(one.begun()))
        yield
    finally:
        for one in task_sets:
            one.holds -= 1
            one.barriers -= 1
            one.wake()


def _changes(task: Task) -> bool:
    """Whether a command may change blocks or persistent reservations after it was aborted."""
    row = task.row
    return row is not None and (row.writes or row.access is Access.PERSISTENT)


class _BlockRange:
    """Blocks from `first` up to but not including `end`, used by one task."""

    __slots__ = ("end", "exclusive", "first")

    def __init__(self, first: int, end: int, exclusive: bool) -> None:
        self.first = first
        self.end = end
        self.exclusive = exclusive

    def conflicts(self, first: int, end: int, exclusive: bool) -> bool:
        """Whether another use of the blocks `first` to `end` must wait for this one."""
        return (exclusive or self.exclusive) and self.first < end and first < self.end


class RangeLocks:
    """The blocks that unfinished tasks use or wait for, in the order in which they asked.

    COMPARE AND WRITE, ORWRITE and WRITE ATOMIC use their blocks exclusively. All other commands
    share theirs and run side by side, even if they overlap. A command that finishes within
    `execute` only asks `conflicts`, and only if `exclusive_count` is not zero.
    """

    __slots__ = ("_ranges", "_waiters", "exclusive_count")

    def __init__(self) -> None:
        self._ranges: list[_BlockRange] = []
        self._waiters = _Waiters()
        self.exclusive_count = 0

    def conflicts(self, first: int, end: int, exclusive: bool) -> bool:
        """Whether a use of the blocks `first` to `end` would have to wait now."""
        return any(other.conflicts(first, end, exclusive) for other in self._ranges)

    @asynccontextmanager
    async def hold(
        self, task: Task, first: int, end: int, *, exclusive: bool = False
    ) -> AsyncIterator[None]:
        """Use the blocks `first` to `end`, once no older use conflicts. Raises TaskAborted."""
        wanted = _BlockRange(first, end, exclusive)
        self._ranges.append(wanted)
        self.exclusive_count += exclusive
        try:
            while not task.aborted and self._must_wait(wanted):
                await self._waiters.wait()
            if task.aborted:
                raise TaskAborted
            yield
        finally:
            self._ranges.remove(wanted)
            self.exclusive_count -= exclusive
            self._waiters.wake()

    def wake(self) -> None:
        """Let waiting tasks notice that they were aborted."""
        self._waiters.wake()

    def _must_wait(self, wanted: _BlockRange) -> bool:
        if not self.exclusive_count:
            return False
        for other in self._ranges:
            if other is wanted:
                return False
            if other.conflicts(wanted.first, wanted.end, wanted.exclusive):
                return True
        raise AssertionError("the range was removed while it waited")
