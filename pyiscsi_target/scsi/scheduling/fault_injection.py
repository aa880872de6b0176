"""Fault injection: commands that are delayed or fail, for testing initiators.

Faults apply before a command runs. A write that is delayed or fails has therefore changed nothing,
and a node that is fenced during the delay cannot write when it ends. Injected errors are handled
like real ones, so initiators get the same sense data.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from ...storage.base import StorageError, StorageFault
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
    seen: int = field(default=0, init=False)

    def happens_to(self, task: Task, command: CommandKey, lba: int, blocks: int) -> bool:
        """Count the command if it matches, and return whether the fault applies to it."""
        if command not in self.commands or self.initiator not in (None, task.nexus.initiator_name):
            return False
        if self.lbas and not (lba < self.lbas.stop and self.lbas.start < lba + blocks):
            return False
        self.seen += 1
        return self.seen % self.every == 0

    def fail(self, lba: int, block_size: int) -> None:
        """Raise the error, if there is one. `lba` is the first block of the command."""
        if isinstance(self.error, Status):
            raise StatusError(self.error)
        if self.error is not None:
            first = max(lba, self.lbas.start) if self.lbas else lba
            raise StorageError(self.error, "injected fault", first * block_size)


class Faults:
    """The active faults of a disk. Each one requires the slow path."""

    __slots__ = ("_active", "_tasks")

    def __init__(self, tasks: TaskSet) -> None:
        self._active: list[Fault] = []
        self._tasks = tasks

    def __bool__(self) -> bool:
        return bool(self._active)

    def add(self, fault: Fault) -> None:
        self._active.append(fault)
        self._tasks.slow_path.require(Reason.FAULT, fault)

    def remove(self, fault: Fault) -> None:
        """Remove a fault, and resume the commands that it delays."""
        self._active.remove(fault)
        self._tasks.slow_path.release(Reason.FAULT, fault)
        self._tasks.wake()

    def of(self, task: Task, command: CommandKey, lba: int, blocks: int) -> list[Fault]:
        """Return the faults that apply to a command."""
        return [fault for fault in self._active if fault.happens_to(task, command, lba, blocks)]

    async def delay(self, task: Task, fault: Fault) -> None:
        """Wait until the latency has passed, the fault is removed or the task is aborted."""
        with suppress(TimeoutError):
            async with asyncio.timeout(fault.latency_s):
                while fault in self._active and not task.aborted:
                    await self._tasks.wait_for_change(task)
