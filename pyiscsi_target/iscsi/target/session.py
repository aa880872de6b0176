"""The state of a session that outlives its connection (RFC 7143 section 4.2.2).

A session owns the command window, the session-wide keys and the table of outstanding commands. A
connection owns StatSN, the digests and the segment lengths. From its second connection on, a
session also has a `queue`, which keeps their requests in order.

A command enters the table when its PDU is read, and leaves it with its response or its abort. In
between, it may wait for its CmdSN, its data, memory or the disk. Task management therefore needs to
consult only this table.
"""

from dataclasses import replace

from ..command_window import CommandWindow, precedes, serial_distance
from ..constants import IMMEDIATE, RESERVED_TAG, TaskManagement
from ..keys import Parameters
from ..pdu import TaskManagementRequest
from .data_out import Command, DataSequence
from .session_queue import ABORTS_TASK_SETS, Pingable, Request, SessionQueue

Awaited = dict[DataSequence | int, int]  # what an initiator owes; see `TargetSession.awaited`


class TargetSession:
    """The command window, keys and outstanding commands of one session."""

    __slots__ = (
        "commands",
        "connections",
        "has_logged_out",
        "parameters",
        "queue",
        "was_asked_to_log_out",
        "window",
    )

    def __init__(self, parameters: Parameters) -> None:
        self.parameters = parameters  # as negotiated by the leading login
        self.window = CommandWindow(0, 1)
        self.commands: dict[int, Command] = {}  # by task tag, in order of arrival
        self.connections: dict[int, Pingable] = {}  # by CID
        self.queue: SessionQueue | None = None
        self.was_asked_to_log_out = False
        self.has_logged_out = False

    def attach(
        self, cid: int, connection: Pingable, window: CommandWindow, negotiated: Parameters
    ) -> Parameters:
        """Add a connection that has logged in. Return the parameters that apply to it.

        If the session has no other connection, numbering resumes at the CmdSN of its login. Earlier
        commands were terminated with their connection, and error recovery level 0 cannot fill their
        gaps.
        """
        if not self.connections:
            self.window, self.queue = window, None
        elif self.queue is None:
            self.queue = SessionQueue(window, self.connections)
        self.connections[cid] = connection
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
        """Return the commands that precede a task management request (section 11.5.1).

        This includes later commands that were delivered first, because the logical unit cannot tell
        them from earlier ones. The later commands are recorded in `queue.overtaking`.
        """
        named = (request.flags & 0x7F) in (TaskManagement.ABORT_TASK, TaskManagement.QUERY_TASK)
        if named:
            command = self.commands.get(request.referenced_task_tag)
            return [] if command is None else [command]
        if not request.opcode & IMMEDIATE:
            return [command for command in self.commands.values() if not self.is_early(command)]
        if self.queue is None or (request.flags & 0x7F) not in ABORTS_TASK_SETS:
            return list(self.commands.values())
        self.queue.overtaking = later = {
            command
            for command in self.commands.values()
            if command.credit and not precedes(command.cmd_sn, request.cmd_sn)
        }
        return [
            task for task in self.commands.values() if not (task in later and self.is_early(task))
        ]

    def abort(self, command: Command) -> None:
        """Remove a command without a response, and free its slot in the window."""
        command.aborted = True
        del self.commands[command.itt]
        if self.is_early(command):
            # Keep the slot until its CmdSN is due: MaxCmdSN must not advance before ExpCmdSN does.
            self.window.early[command.cmd_sn] = None
        elif self.queue is not None and command in self.queue.immediate:
            self.queue.immediate.remove(command)
        else:
            self.window.complete(command.credit)

    def commands_of(self, cid: int) -> list[Command]:
        """Return the outstanding commands of one connection."""
        return [command for command in self.commands.values() if command.cid == cid]

    def detach(self, cid: int) -> None:
        """Remove a connection, and abort its commands.

        Its undelivered requests leave gaps in CmdSN, which the initiator must fill (section 11.14).
        """
        early = self.window.early
        discarded = [
            cmd_sn
            for cmd_sn, request in early.items()
            if isinstance(request, Command | Request) and request.cid == cid
        ]
        for command in self.commands_of(cid):
            self.abort(command)
        for cmd_sn in discarded:
            del early[cmd_sn]
        self.connections.pop(cid, None)
        if self.queue is not None:
            self.queue.remove(cid)

    @property
    def has_gap(self) -> bool:
        """Whether a request is waiting for a lower CmdSN that has not arrived."""
        window, queue = self.window, self.queue
        if len(window.early) > serial_distance(window.first_missing, window.expected):
            return True
        return queue is not None and any(map(queue.has_gap_before, queue.immediate))

    def is_waiting(self, cid: int) -> bool:
        """Return whether a connection has outstanding commands, or the session has a CmdSN gap."""
        return any(command.cid == cid for command in self.commands.values()) or self.has_gap

    def awaited(self, cid: int) -> Awaited:
        """Return what the initiator must send next on a connection, with its progress so far.

        A result that stays the same shows that the initiator has stalled. It has up to two entries:

        - The oldest open Data-Out sequence, with the bytes that its command has received. Later
          sequences are left out, because on a slow link they wait behind the oldest.
        - RESERVED_TAG, with the next CmdSN, if there is a gap in CmdSN or a response fence needs a
          ping reply on this connection.
        """
        awaited: Awaited = {}
        transfers = [
            command.transfer
            for command in self.commands_of(cid)
            if command.transfer is not None and command.transfer.expects_data
        ]
        if transfers:
            oldest = min(transfers, key=lambda transfer: transfer.sequences[0].number)
            awaited[oldest.sequences[0]] = oldest.received
        if self.has_gap or (self.queue is not None and cid in self.queue.unconfirmed):
            awaited[RESERVED_TAG] = self.window.expected
        return awaited

    def early_length(self, cid: int) -> int:
        """Return the bytes of data held by a connection's commands that have not been delivered."""
        queued = [*self.window.early.values(), *(self.queue.immediate if self.queue else ())]
        commands = (task for task in queued if isinstance(task, Command) and task.cid == cid)
        return sum(len(piece) for command in commands for piece in command.data)
