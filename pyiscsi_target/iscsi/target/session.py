"""The state of a session that outlives its connection (RFC 7143 section 4.2.2).

A session owns the command window, the session-wide keys and the table of outstanding commands. A
connection owns StatSN, the digests and the segment lengths. MaxConnections is 1, so a session gets
another connection only through connection reinstatement (section 6.3.4).

A command enters the table when its PDU is read, and leaves it with its response or its abort. In
between, it may wait for its CmdSN, its data, memory or the disk. Task management therefore needs to
consult only this table.
"""

from dataclasses import replace

from ..command_window import CommandWindow
from ..constants import IMMEDIATE, RESERVED_TAG, TaskManagement
from ..keys import Parameters
from ..pdu import TaskManagementRequest
from .data_out import Command


class TargetSession:
    """The command window, keys and outstanding commands of one session."""

    __slots__ = ("commands", "parameters", "window")

    def __init__(self, parameters: Parameters) -> None:
        self.parameters = parameters  # as negotiated by the leading login
        self.window = CommandWindow(0, 1)
        self.commands: dict[int, Command] = {}  # by task tag, in order of arrival

    def attach(self, window: CommandWindow, negotiated: Parameters) -> Parameters:
        """Continue on a connection that has logged in. Return the parameters that apply to it.

        Numbering resumes at the CmdSN of the login. Earlier commands were terminated with their
        connection, and error recovery level 0 cannot fill the gaps that they leave.
        """
        self.window = window
        return replace(
            self.parameters,
            header_digest=negotiated.header_digest,
            data_digest=negotiated.data_digest,
            max_recv_data_segment_length=negotiated.max_recv_data_segment_length,
            max_send_data_segment_length=negotiated.max_send_data_segment_length,
        )

    def is_outstanding(self, command: Command) -> bool:
        """Return whether the command has neither been responded to nor aborted."""
        return self.commands.get(command.itt) is command

    def is_early(self, command: Command) -> bool:
        """Return whether the command is waiting for a lower CmdSN."""
        return self.window.early.get(command.cmd_sn) is command

    def covered_by(self, request: TaskManagementRequest) -> list[Command]:
        """Return the commands that precede a task management request (section 11.5.1)."""
        named = request.flags & 0x7F in (TaskManagement.ABORT_TASK, TaskManagement.QUERY_TASK)
        if named:
            command = self.commands.get(request.referenced_task_tag)
            return [] if command is None else [command]
        if request.opcode & IMMEDIATE:
            return list(self.commands.values())
        return [command for command in self.commands.values() if not self.is_early(command)]

    def abort(self, command: Command) -> None:
        """Remove a command without a response, and free its slot in the window."""
        command.aborted = True
        del self.commands[command.itt]
        if self.is_early(command):
            self.window.early[command.cmd_sn] = None  # MaxCmdSN must not advance before ExpCmdSN
        else:
            self.window.complete(command.credit)

    def terminate_commands(self) -> None:
        """Abort all commands, because their connection has closed."""
        for command in list(self.commands.values()):
            self.abort(command)
        self.window.early.clear()

    def awaited(self) -> dict[int, int]:
        """Return what the initiator must send next. If this stays the same, it has stalled.

        Each key is the task tag of a command that needs data, and its value is the number of bytes
        received. If there is a gap in CmdSN, RESERVED_TAG maps to the missing number.
        """
        awaited = {
            command.itt: command.transfer.received
            for command in self.commands.values()
            if command.transfer is not None and command.transfer.expects_data
        }
        if self.window.early:
            awaited[RESERVED_TAG] = self.window.expected
        return awaited

    @property
    def early_length(self) -> int:
        """The bytes of data held by commands that are waiting for a lower CmdSN."""
        if not self.window.early:
            return 0
        early = filter(self.is_early, self.commands.values())
        return sum(len(piece) for command in early for piece in command.data)
