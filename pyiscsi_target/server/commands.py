"""Executes the SCSI commands of one connection, and responds to them.

This is where the two engines meet: an iSCSI `Command` becomes a SCSI `Task`, which is attached to
the command's entry in the session's table for as long as it has to wait.
"""

import asyncio
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import Any, Protocol

from ..iscsi.constants import FINAL, CommandFlag
from ..iscsi.target.connection import TargetConnection
from ..iscsi.target.data_out import Command
from ..iscsi.target.events import TaskManagementRequested
from ..scsi.fast_path import FastPath, SubmittedTask
from ..scsi.logical_unit import MappedNexus
from ..scsi.sense import Asc, ScsiError, SenseKey, encode_sense, retry_command
from ..scsi.target_device import TargetDevice
from ..scsi.task import Result, Status, Task
from ..scsi.task_management import TaskManagementFunction, TaskManagementResponse
from ..storage.base import Completion, StorageError
from ..util.event_loop import running_reactor
from .limits.backlog import length_of
from .limits.connection_memory import ConnectionMemory

# The flags that the fast path accepts. Ignoring bit 0 makes UNTAGGED the same as SIMPLE.
_IGNORED_FLAGS = FINAL | 1
_SIMPLE_READ = _IGNORED_FLAGS | int(CommandFlag.READ)
_SIMPLE_WRITE = _IGNORED_FLAGS | int(CommandFlag.WRITE)
# TASK ABORTED is sent with sense data, because VirtualBox takes a status without any for GOOD, and
# any host can enable that status (TAS) for all hosts.
_ABORTED_SENSE = encode_sense(
    ScsiError(SenseKey.ABORTED_COMMAND, Asc.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR), descriptor=False
)


def _came_on(cids: set[int], commands: Mapping[int, Command], task: Task) -> bool:
    """Return whether the command of a task came on one of these connections."""
    return task.tag in commands and commands[task.tag].cid in cids


class CommandOwner(Protocol):
    """What `Commands` needs from its connection."""

    closed: bool
    closing: bool

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. The connection does not end until it has finished."""
        ...

    def resume(self) -> None:
        """Send the responses and resume the backlog. Does not raise."""
        ...

    def schedule_slice(self) -> None:
        """Call `resume` in the next round of the event loop."""
        ...


class Commands:
    """Executes the commands of one I_T nexus on its target device."""

    __slots__ = (
        "_engine",
        "_fast_path",
        "_idle",
        "_loop",
        "_memory",
        "_owner",
        "_reactor",
        "device",
        "in_doubt",
        "nexus",
        "siblings",
        "submitted",
    )

    def __init__(
        self,
        nexus: MappedNexus,
        device: TargetDevice,
        engine: TargetConnection,
        memory: ConnectionMemory,
        owner: CommandOwner,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.nexus = nexus
        self.device = device
        self._engine = engine
        self._memory = memory
        self._reactor = running_reactor()
        self._owner = owner
        self._fast_path = FastPath(nexus, memory, self._complete_submitted)
        self.submitted = 0  # the number of `SubmittedTask`s, including aborted ones
        self._idle: asyncio.Future[None] | None = None
        # If the session has several connections, this has the `Commands` of each, by CID.
        self.siblings: Mapping[int, Commands] = {}
        self.in_doubt = False

    def execute(self, command: Command) -> None:
        """Execute a command that has all its data, and respond now or later."""
        if command.aborted:
            return  # a task management request in the same batch of PDUs has aborted it
        transfer = command.transfer
        if (command.flags | _IGNORED_FLAGS) == _SIMPLE_READ or (
            (command.flags | _IGNORED_FLAGS) == _SIMPLE_WRITE
            and command.data
            and not command.fenced_from
            and (transfer is None or transfer.received == command.expected_length)
        ):
            outcome = self._fast_path.execute(
                command.lun, command.cdb, command.expected_length, command.data
            )
            if outcome is not None:
                if transfer is not None:
                    self.drop_task(command)
                if type(outcome) is SubmittedTask:
                    outcome.tag = command.itt
                    command.task = outcome
                    command.data.clear()  # the store has made a copy
                    self._memory.pending_length += outcome.length
                    self.submitted += 1
                elif transfer is None:
                    self._engine.succeed(command, outcome)
                else:
                    self._engine.respond(command, Status.GOOD)
                return
        self._execute_task(command)

    # Submitted commands

    def _complete_submitted(self, completions: list[Completion]) -> None:
        """Respond to the commands that the stores have completed, with one send for all."""
        engine, memory, owner = self._engine, self._memory, self._owner
        commands = engine.session.commands
        is_open = not (owner.closed or owner.closing)
        for task, result in completions:
            assert type(task) is SubmittedTask
            failed = task.fail(result) if isinstance(result, StorageError) else None
            memory.pending_length -= task.length
            command = commands.get(task.tag)
            if command is None or command.task is not task:
                continue  # the command was aborted, and its tag may be in use again
            command.task = None
            if not is_open:
                continue
            if task.aborted:
                self._end_aborted(command, task)
            elif failed is not None:
                self._respond(command, failed)
            elif task.is_overtaken:
                self._respond(command, task.fail(retry_command()))
            elif command.transfer is not None:
                engine.respond(command, Status.GOOD)
            elif result is None:
                engine.succeed(command)
            else:
                assert isinstance(result, bytes)
                memory.unsent_length += task.length
                engine.succeed(command, result)
        if is_open:
            owner.resume()
            self._reactor.record_response()
        for task, _ in completions:  # finish tasks last, so that responses go out sooner
            assert type(task) is SubmittedTask
            task.finish()
        self.submitted -= len(completions)
        if self._idle is not None and not self.submitted:
            self._idle.set_result(None)

    async def wait_for_submitted(self) -> None:
        """Wait until the stores have completed all submitted commands of a closed connection."""
        if self.submitted:
            self._idle = self._loop.create_future()
            await asyncio.shield(self._idle)
        del self._fast_path  # breaks a reference cycle

    # The slow path

    def _execute_task(self, command: Command) -> None:
        """Execute a command on the slow path."""
        task = self._detach(command) or self._new_task(command)
        task.on_abort = None
        task.data_out = command.data
        outcome = self.device.execute(task)
        if isinstance(outcome, Result):
            self._respond(command, outcome)
            return
        if command.transfer is None:  # the data is in the receive buffer
            task.data_out = [bytes(piece) for piece in command.data]
        task.buffers = self._memory.buffers
        self._attach(command, task)
        self._owner.run(self._finish(command, task, outcome))

    def _new_task(self, command: Command) -> Task:
        task = Task(
            self.nexus,
            command.lun,
            command.cdb,
            (),
            command.attribute,
            command.itt,
            self._memory.allocate,
            command.expected_length if command.transfer is None else 0,
        )
        task.fenced_from = command.fenced_from
        return task

    def _attach(self, command: Command, task: Task) -> None:
        """Attach a task that has to wait, and charge its data to the memory budget."""
        command.task = task
        self._memory.pending_length += length_of(command)

    def _detach(self, command: Command) -> Task | None:
        """Undo `_attach`, and return the task if there is one."""
        task, command.task = command.task, None
        if not isinstance(task, Task):
            return None
        self._memory.pending_length -= length_of(command)
        return task

    async def _finish(
        self, command: Command, task: Task, outcome: Coroutine[Any, Any, Result]
    ) -> None:
        result = await outcome
        self._detach(command)
        if self._owner.closed or self._owner.closing:
            return
        if task.aborted:
            self._end_aborted(command, task)
        else:
            if result.data is not None:
                self._memory.hold_until_sent(len(result.data), task.borrowed)
            self._respond(command, result)
        self.nexus.faulted_tags.discard(task.tag)
        # If more completions are ready, as is common with Ceph, send all responses together.
        if self._reactor.has_ready_callbacks():
            self._owner.schedule_slice()
        else:
            self._owner.resume()
        self._reactor.record_response()

    def _respond(self, command: Command, result: Result) -> None:
        self._engine.respond(
            command,
            result.status,
            result.data,
            result.sense,
            result.data_out_length,
            result.data_in_length,
        )

    # Commands that need R2Ts

    def request_data(self, command: Command) -> None:
        """Solicit as much data as the device server needs for a command."""
        if not self._engine.session.is_outstanding(command):
            return  # the command ended while it was in the backlog
        task = self._new_task(command)
        wanted = self.device.data_out_length(task, command.expected_length)
        if isinstance(wanted, Result):
            length = wanted.data_out_length or 0
            self._engine.respond(command, wanted.status, None, wanted.sense, length)
            return
        self._attach(command, task)
        task.on_abort = lambda: self._abort_transfer(command)
        self.device.register(task)
        if self._engine.solicit(command, wanted) is not None:
            self.execute(command)

    def _abort_transfer(self, command: Command) -> None:
        if (task := self._detach(command)) is not None:
            self._end_aborted(command, task)
            self._loop.call_soon(self._continue_after_abort)

    def _continue_after_abort(self) -> None:
        """Use the memory and R2T capacity that an abort, perhaps by another session, has freed."""
        if not (self._owner.closed or self._owner.closing):
            self._engine.send_r2ts()
            self._owner.resume()

    def drop_task(self, command: Command) -> None:
        """Remove the task that was receiving a command's data, without executing it."""
        if (task := self._detach(command)) is not None:
            self.device.finish(task)

    # Task management

    def manage(
        self, function: TaskManagementFunction, request: TaskManagementRequested
    ) -> TaskManagementResponse:
        """Perform a task management function on the commands that the request covers.

        Commands that have not reached their logical unit yet get a task for the duration of the
        function. Aborted commands leave the table immediately, even if the disk is still working on
        them, because the initiator may reuse their task tags.
        """
        tasks: dict[Command, Task] = {}
        for command in filter(self._engine.session.is_outstanding, request.commands):
            if isinstance(command.task, Task):
                tasks[command] = command.task
            else:
                tasks[command] = self._new_task(command)
                self.device.register(tasks[command])
        response = self.device.manage(
            function, self.nexus, request.lun, request.referenced_task_tag
        )
        for command, task in tasks.items():
            if task.aborted:
                self.siblings.get(command.cid, self)._end_aborted(command, task)
            elif task is not command.task:
                self.device.finish(task)
        return response

    def terminate(self) -> None:
        """Abort the commands of this connection, because it is leaving a session that continues."""
        commands = self._engine.session.commands_of(self._engine.cid)
        tags, luns = {command.itt for command in commands}, [command.lun for command in commands]
        self.device.abort_tasks(self.nexus, luns, lambda task: task.tag in tags)
        self.set_in_doubt(False)

    def set_in_doubt(self, is_doubtful: bool) -> None:
        """Set whether the initiator may have abandoned the commands of this connection."""
        self.in_doubt = is_doubtful
        if not self.siblings:
            self.device.set_in_doubt(self.nexus, is_doubtful)
            return
        cids = {cid for cid, sibling in self.siblings.items() if sibling.in_doubt}
        chosen = partial(_came_on, cids, self._engine.session.commands)
        self.device.set_in_doubt(self.nexus, bool(cids), chosen)

    def _end_aborted(self, command: Command, task: Task) -> None:
        """End an aborted command. It gets a response only if another nexus aborted it and TAS=1."""
        if not self._engine.session.is_outstanding(command):
            return
        if task.answer_aborted:
            self._engine.respond(command, Status.TASK_ABORTED, None, _ABORTED_SENSE)
        else:
            self._engine.drop(command)
