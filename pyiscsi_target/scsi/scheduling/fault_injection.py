"""Fault injection: commands that are delayed or fail, for testing initiators.

Faults apply before a command runs. A write that is delayed or fails has therefore changed nothing,
and a node that is fenced during the delay cannot write when it ends. Injected errors are handled
like real ones, so initiators get the same sense data.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from ...storage.base import InjectedError, StorageFault
from ..sense import StatusError
from ..task import Status, Task
from .slow_path import Reason
from .task_set import TaskSet

CommandKey = tuple[int, int]


@dataclass(eq=False, slots=True)
class Fault:
    """A delay, an error or both, and the commands that it applies to."""

    commands: frozenset[CommandKey]  # operation codes and service actions
    latency_s: float | None = 0.0  # None: until the fault is removed
    error: StorageFault | Status | None = None  # raised after the delay
    initiator: str | None = None  # None: all initiators
    lbas: range | None = None  # only commands that address one of these blocks
    every: int = 1  # only every nth matching command, starting with the nth
    number: int = 0  # as `fault list` shows it
    times: int | None = None  # the number of commands to affect; None: no limit
    end: Callable[[], object] = lambda: None  # called once those commands have been delayed
    seen: int = field(default=0, init=False)
    delayed: int = field(default=0, init=False)  # the commands whose delay is over
    failed_disks: set[str] = field(default_factory=set, init=False)  # with a storage error

    def count_commands(self) -> int:
        return self.seen // self.every

    def happens_to(self, task: Task, command: CommandKey, lba: int, blocks: int) -> bool:
        """Count the command if it matches, and return whether the fault applies to it."""
        if self.count_commands() == self.times:
            return False
        if command not in self.commands or self.initiator not in (None, task.nexus.initiator_name):
            return False
        if self.lbas and not (lba < self.lbas.stop and self.lbas.start < lba + blocks):
            return False
        self.seen += 1
        return self.seen % self.every == 0

    def fail(self, disk: str, lba: int, block_size: int) -> None:
        """Raise the error, if there is one. `lba` is the first block of the command."""
        if isinstance(self.error, Status):
            raise StatusError(self.error)
        if self.error is not None:
            first = max(lba, self.lbas.start) if self.lbas else lba
            self.failed_disks.add(disk)
            raise InjectedError(self.error, "injected fault", first * block_size)


class Faults:
    """The active faults of a disk. Each one requires the slow path."""

    __slots__ = ("_tasks", "active")

    def __init__(self, tasks: TaskSet) -> None:
        self.active: list[Fault] = []
        self._tasks = tasks

    def add(self, fault: Fault) -> None:
        self.active.append(fault)
        self._tasks.slow_path.require(Reason.FAULT, fault)

    def remove(self, fault: Fault) -> None:
        """Remove a fault, and resume the commands that it delays."""
        self.active.remove(fault)
        self._tasks.slow_path.release(Reason.FAULT, fault)
        self._tasks.wake()

    def of(self, task: Task, command: CommandKey, lba: int, blocks: int) -> list[Fault]:
        """Return the faults that apply to a command. Only the oldest matching error applies."""
        faults: list[Fault] = []
        for fault in self.active:
            if fault.error and any(earlier.error for earlier in faults):
                continue
            if fault.happens_to(task, command, lba, blocks):
                faults.append(fault)
        if faults:
            task.nexus.faulted_tags.add(task.tag)
        return faults

    async def delay(self, task: Task, fault: Fault) -> None:
        """Wait until the latency has passed, the fault is removed or the task is aborted."""
        with suppress(TimeoutError):
            async with asyncio.timeout(fault.latency_s):
                while fault in self.active and not task.aborted:
                    await self._tasks.wait_for_change(task)
        fault.delayed += 1
        if fault.delayed == fault.times:  # ending it sooner would cut the delays short
            fault.end()
