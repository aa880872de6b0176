"""Faults on purpose: commands of a disk that take long or fail, for tests of initiators.

A command meets its faults before it begins. So a write that is delayed or fails has changed
nothing, and a node that loses the disk meanwhile cannot write any more when the delay is over.
Errors take the way of real ones, so initiators get the same sense data.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from ...storage.base import StorageError, StorageFault
from ..sense import StatusError
from ..task import Status, Task
from .task_set import TaskSet

CommandKey = tuple[int, int]


@dataclass(eq=False, slots=True)
class Fault:
    """What happens to some commands.

    - `commands`: which ones, by operation code and service action
    - `latency_s`: how long they wait, None for as long as the fault lasts
    - `error`: how they fail then, if they do
    - `initiator`: whose commands, None for those of all
    - `lbas`: only commands that address one of these blocks
    - `every`: only each so many of them, beginning with that one
    """

    commands: frozenset[CommandKey]
    latency_s: float | None = 0.0
    error: StorageFault | Status | None = None
    initiator: str | None = None
    lbas: range | None = None
    every: int = 1
    seen: int = field(default=0, init=False)

    def happens_to(self, task: Task, command: CommandKey, lba: int, blocks: int) -> bool:
        """Whether the fault happens to this command, which is counted."""
        if command not in self.commands or self.initiator not in (None, task.nexus.initiator_name):
            return False
        if self.lbas and not (lba < self.lbas.stop and self.lbas.start < lba + blocks):
            return False
        self.seen += 1
        return self.seen % self.every == 0

    def fail(self, lba: int, block_size: int) -> None:
        """Raise the error, if there is one. `lba`: the first block of the command."""
        if isinstance(self.error, Status):
            raise StatusError(self.error)
        if self.error is not None:
            first = max(lba, self.lbas.start) if self.lbas else lba
            raise StorageError(self.error, "a fault on purpose", first * block_size)


class Faults:
    """The faults of a disk.

    Each one counts as a barrier of the task set. So `execute` looks here only while there are some.
    """

    __slots__ = ("_active", "_tasks")

    def __init__(self, tasks: TaskSet) -> None:
        self._active: list[Fault] = []
        self._tasks = tasks

    def __bool__(self) -> bool:
        return bool(self._active)

    def add(self, fault: Fault) -> None:
        self._active.append(fault)
        self._tasks.barriers += 1

    def remove(self, fault: Fault) -> None:
        """End a fault. The commands that it delays continue."""
        self._active.remove(fault)
        self._tasks.barriers -= 1
        self._tasks.wake()

    def of(self, task: Task, command: CommandKey, lba: int, blocks: int) -> list[Fault]:
        """The faults that happen to a command."""
        return [fault for fault in self._active if fault.happens_to(task, command, lba, blocks)]

    async def delay(self, task: Task, fault: Fault) -> None:
        """Wait until the latency, the fault or the task is over."""
        with suppress(TimeoutError):
            async with asyncio.timeout(fault.latency_s):
                while fault in self._active and not task.aborted:
                    await self._tasks.change(task)
