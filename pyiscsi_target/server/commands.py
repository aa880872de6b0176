"""The SCSI commands of one connection, from the request to the answer.

A command that finishes at once is plain function calls. One that has to wait (a cold read, a flush)
runs as a task, and is answered when it ends.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol

from ..iscsi.constants import FINAL, CommandFlag
from ..iscsi.target.connection import TargetConnection
from ..iscsi.target.data_out import Command
from ..iscsi.target.events import TransferFailed, TransferRequested
from ..scsi import fast_path
from ..scsi.target_device import TargetDevice
from ..scsi.task import Nexus, Result, Status, Task
from ..util.event_loop import has_more_to_do
from .limits.backlog import length_of
from .limits.connection_memory import ConnectionMemory
from .transport.busy_poll import Polling

# One PDU, of a SIMPLE task
_USUAL_READ = FINAL | int(CommandFlag.READ) | 1
_USUAL_WRITE = FINAL | int(CommandFlag.WRITE) | 1


class CommandOwner(Protocol):
    """What the commands need of their connection."""

    closed: bool
    closing: bool

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task, which the connection waits for at its end."""
        ...

    def advance(self) -> None:
        """Send answers, and do what has waited."""
        ...

    def schedule_turn(self) -> None:
        """`advance` in the next round of the event loop."""
        ...


class Commands:
    """The commands of a session that are not answered yet: `tasks`, by task tag."""

    __slots__ = (
        "_engine",
        "_loop",
        "_memory",
        "_owner",
        "_polling",
        "device",
        "nexus",
        "tasks",
    )

    def __init__(
        self,
        nexus: Nexus,
        device: TargetDevice,
        engine: TargetConnection,
        memory: ConnectionMemory,
        polling: Polling | None,
        owner: CommandOwner,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.nexus = nexus
        self.device = device
        self.tasks: dict[int, Task] = {}
        self._engine = engine
        self._memory = memory
        self._polling = polling
        self._owner = owner

    def execute(self, command: Command) -> None:
        """Answer a command that has all its data, at once or later. The usual ones come first."""
        flags = command.flags
        if flags == _USUAL_READ or (flags == _USUAL_WRITE and command.data and not command.transfer):
            data = fast_path.execute(
                self.nexus,
                command.lun,
                command.cdb,
                command.expected_length,
                command.data,
                self._memory,
            )
            if data is not None:
                self._engine.succeed_now(command, data)
                return
        if command.transfer is None:
            task = self._task(command)
        else:
            task = self.tasks.pop(command.itt)
            self._memory.pending_length -= length_of(command)
            if task.aborted:
                self._end_aborted(command, task)
                return
            task.on_abort = None
            task.data_out = command.data
        outcome = self.device.execute(task)
        if outcome.__class__ is Result:
            self._engine.respond_now(
                command,
                outcome.status,
                outcome.data,
                outcome.sense,
                outcome.data_out_length,
                outcome.data_in_length,
            )
        else:
            self._finish_later(command, task, outcome)  # type: ignore[arg-type]

    def _task(self, command: Command) -> Task:
        return Task(
            self.nexus,
            command.lun,
            command.cdb,
            command.data,
            command.attribute,
            command.itt,
            self._memory.allocate,
            command.expected_length,
        )

    def _finish_later(
        self, command: Command, task: Task, outcome: Coroutine[Any, Any, Result]
    ) -> None:
        """Run a command that would block as a task."""
        task.buffers = self._memory.buffers
        self._defer(command, task)
        self._owner.run(self._finish(command, task, outcome))

    def _defer(self, command: Command, task: Task) -> None:
        """The answer comes in a later round. Copies the data out of the receive buffer."""
        if command.transfer is None:
            task.data_out = [bytes(piece) for piece in command.data]
        self.tasks[command.itt] = task
        self._engine.defer(command)
        self._memory.pending_length += length_of(command)

    async def _finish(
        self, command: Command, task: Task, outcome: Coroutine[Any, Any, Result]
    ) -> None:
        self._answer(command, task, await outcome)
        self._go_on()

    def _answer(self, command: Command, task: Task, result: Result) -> None:
        """Answer a command that had to wait, if the initiator still expects that."""
        self._memory.pending_length -= length_of(command)
        if self.tasks.get(command.itt) is not task:
            return  # `forget_aborted`
        del self.tasks[command.itt]
        if self._owner.closed or self._owner.closing:
            return
        if task.aborted:
            self._end_aborted(command, task)
        else:
            if result.data is not None:
                self._memory.hold_until_sent(len(result.data), task.borrowed)
            self._engine.respond(
                command,
                result.status,
                result.data,
                result.sense,
                result.data_out_length,
                result.data_in_length,
            )

    def _go_on(self) -> None:
        """Send what was answered, and continue with what has waited for that."""
        if self._owner.closed or self._owner.closing:
            return
        if has_more_to_do(self._loop):  # disks in Ceph end many at once: send them together
            self._owner.schedule_turn()
        else:
            self._owner.advance()
        if self._polling is not None:
            self._polling.answered()

    def request_data(self, event: TransferRequested) -> None:
        """Request the data of a command: as much as the device server says that it needs."""
        command = event.command
        if self._engine.command_of(command.itt) is not command:
            return  # it was answered while it was in the backlog
        task = Task(self.nexus, command.lun, command.cdb, (), command.attribute, command.itt)
        task.data_in_limit = 0
        wanted = self.device.data_out_length(task, command.expected_length)
        if isinstance(wanted, Result):
            length = wanted.data_out_length or 0
            self._engine.respond(command, wanted.status, None, wanted.sense, length)
            return
        self.tasks[command.itt] = task
        self._memory.pending_length += length_of(command)
        task.on_abort = lambda: self._abort_transfer(command)
        self.device.register(task)
        if self._engine.solicit(command, wanted) is not None:
            self.execute(command)

    def _abort_transfer(self, command: Command) -> None:
        task = self.tasks.get(command.itt)
        if task is not None and self._engine.command_of(command.itt) is command:
            del self.tasks[command.itt]
            self._memory.pending_length -= length_of(command)
            self._end_aborted(command, task)
            self._loop.call_soon(self._continue_after_abort)

    def _continue_after_abort(self) -> None:
        """The abort has freed memory and places for R2Ts. It may come from another session."""
        if not (self._owner.closed or self._owner.closing):
            self._engine.send_r2ts()
            self._owner.advance()

    def _end_aborted(self, command: Command, task: Task) -> None:
        """Answer an aborted command only if another nexus has aborted it and TAS is 1."""
        if task.answer_aborted:
            self._engine.respond(command, Status.TASK_ABORTED)
        else:
            self._engine.drop(command)

    def drop_failed(self, event: TransferFailed) -> None:
        task = self.tasks.pop(event.command.itt, None)
        if task is not None:
            self._memory.pending_length -= length_of(event.command)
            self.device.finish(task)

    def forget_aborted(self) -> None:
        """End aborted commands that still run: the initiator may use their task tags again."""
        for itt, task in list(self.tasks.items()):
            if task.aborted and (command := self._engine.command_of(itt)) is not None:
                del self.tasks[itt]
                self._end_aborted(command, task)
