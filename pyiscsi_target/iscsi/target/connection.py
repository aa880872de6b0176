"""The engine of one connection, the target's side: bytes go in, events and buffers come out.

A connection begins with a login. After that it belongs to a discovery session, which can only send
text requests, or to a normal session. The tables at the end of this module have the PDUs that are
read in each phase.

The owner works in rounds:

    writable()                put received bytes there
    receive(length)           returns their events
    respond(), solicit() ...  answer the events, now or in a later round
    settle()                  ends the round; the data of its events is no longer valid
    outgoing                  send these buffers

This is how a SCSI command becomes an answer:

    SCSI Command --> its turn? --> all data here? --yes--> Command ------------> respond()
                                        |                     ^
                                        no                    | the last Data-Out
                                        v                     |
                                 TransferRequested --> solicit() --> R2T

The engine does not execute commands, and has no clock: the owner decides when to `ping`.
"""

from collections.abc import Callable, Mapping
from functools import partial

from ..command_window import CommandWindow, serial_distance
from ..constants import (
    BHS_LENGTH,
    FINAL,
    IMMEDIATE,
    OPCODE_MASK,
    RESERVED_TAG,
    SERIAL_MASK,
    AsyncEvent,
    CommandFlag,
    LoginStatus,
    LogoutReason,
    LogoutResponseCode,
    Opcode,
    RejectReason,
    TaskManagement,
    TaskManagementResponse,
)
from ..digest import digest
from ..framing import BAD_DIGEST, BufferPool, Framer
from ..pdu import (
    AsyncMessage,
    DataOut,
    LoginRequest,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    NopOut,
    Reject,
    ScsiCommand,
    TaskManagementRequest,
    TaskManagementResult,
    TextRequest,
    data_segment_length,
)
from ..text import ProtocolError
from .data_out import (
    PROTOCOL_SERVICE_CRC_ERROR,
    Command,
    Transfer,
    TransferQueue,
    accept_data,
    extended_cdb,
)
from .events import (
    ConnectionFailed,
    Event,
    LoginFailed,
    LoginHeld,
    LogoutRequested,
    PingAnswered,
    SessionRequested,
    TaskManagementRequested,
    TransferFailed,
    TransferRequested,
)
from .login import LOGIN_SEGMENT_LENGTH, LoginPolicy, LoginResult
from .login_responses import LoginPhase
from .responses import Buffer, ResponseWriter
from .text_exchange import TextExchange

CHECK_CONDITION = 0x02  # the SCSI status for errors of the transport
PDUS_AT_ONCE = 32  # the most that one call of `receive` reads
IMMEDIATE_MAX = 32  # outstanding immediate commands, which the command window does not limit

_READ = int(CommandFlag.READ)
_WRITE = int(CommandFlag.WRITE)
_READ_OR_WRITE = _READ | _WRITE
_DIRECTION_AND_FINAL = _READ_OR_WRITE | FINAL
_WRITE_AND_FINAL = _WRITE | FINAL
_SCSI_COMMAND = int(Opcode.SCSI_COMMAND)
_unpack_command = ScsiCommand.LAYOUT.unpack_from
_unpack_data_out = DataOut.LAYOUT.unpack_from


class TargetConnection:
    """A connection, and its session: there is one connection per session."""

    def __init__(
        self,
        policy: LoginPolicy,
        random_bytes: Callable[[int], bytes],
        pool: BufferPool,
    ) -> None:
        self._policy = policy
        self._framer = Framer(pool, LOGIN_SEGMENT_LENGTH)
        self._writer = ResponseWriter(int.from_bytes(random_bytes(4), "big"))
        self._login = LoginPhase(policy, random_bytes, self._writer)
        self._readers: Mapping[int, _Reader] = _LOGIN_READERS
        self._frame_limit = 1
        self._events: list[Event] = []
        self._commands: dict[int, Command] = {}  # by task tag: those that are not answered at once
        self._immediate_length = 0  # bytes of data that may come with a command
        self._transfers = TransferQueue()
        self._management: set[int] = set()  # task tags of unanswered task management requests
        self._text: TextExchange | None = None
        self._ping_ttt = RESERVED_TAG
        self.agreement: LoginResult | None = None
        self._stopped = False
        self.unread = False  # whether there may be more PDUs for `receive(0)`
        self.early = self._writer.window.early  # commands that wait for an earlier one
        # The owner calls the parts directly, which is faster.
        self.outgoing = self._writer.outgoing
        self.long_answers = self._writer.long_answers
        self.refill = self._writer.refill
        self.unsent_length = self._writer.unsent_length
        self.corrupt_next_data = self._writer.corrupt_next_data
        self.writable = self._framer.writable
        self.settle = self._framer.settle
        self.unfinished_lun = self._framer.unfinished_lun
        self.command_of = self._commands.get  # the unanswered command with a task tag
        # For commands that had all their data at once
        self.respond_now = self._writer.respond
        self.succeed_now = self._writer.succeed

    @property
    def window(self) -> CommandWindow:
        return self._writer.window

    # Receiving

    def receive(self, length: int) -> list[Event]:
        """Read `length` new bytes in `writable()`. Return their events, in order."""
        events: list[Event] = []
        self.unread = False
        if self._stopped:
            return events
        self._events = events
        framer = self._framer
        framer.received(length)
        frames = framer.frames(self._frame_limit)
        memory = framer.memory
        for position, data, ahs in frames:
            reader = self._readers[memory[position] & OPCODE_MASK]
            try:
                reader(self, position, data, ahs)
            except ProtocolError as error:
                self._fail(error, position)
            if self._stopped:
                return events
        if framer.broken is not None:
            self._fail(framer.broken, None)
        else:
            self.unread = len(frames) == self._frame_limit
        return events

    def _fail(self, error: ProtocolError, position: int | None) -> None:
        """Answer a violation of the protocol, and end the connection."""
        if self._login.begun and self._readers is _LOGIN_READERS:
            self._events.append(self.refuse_session(error))
            return
        if position is not None and self.agreement is not None:
            self._reject(error.reason, position)
        self._stopped = True
        self._events.append(ConnectionFailed(error))

    def _reject(self, reason: RejectReason, position: int) -> None:
        """Reject one PDU (section 11.17). The connection goes on."""
        header = bytes(self._framer.memory[position : position + BHS_LENGTH])
        self._writer.queue(Reject(reason=reason, stat_sn=self._writer.next_stat_sn()), header)

    def _reject_unsupported(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        self._reject(RejectReason.COMMAND_NOT_SUPPORTED, position)

    def _intact(self, data: memoryview | None, position: int) -> bool:
        """Reject a PDU with a wrong data digest. It counts as not received (section 7.8)."""
        if data is BAD_DIGEST:
            self._reject(RejectReason.DATA_DIGEST_ERROR, position)
            return False
        return True

    def _in_order(self, opcode: int, cmd_sn: int, action: Callable[[], None]) -> None:
        """Run `action` when it is the turn of `cmd_sn`, or at once if the PDU is immediate."""
        if opcode & IMMEDIATE:
            action()
        else:
            self._writer.window.deliver(cmd_sn, action)

    # Login

    def _read_login(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = LoginRequest.unpack(self._framer.memory, position)
        agreement = self._login.receive(request, bytes(data) if data is not None else b"")
        if agreement is not None:
            self._events.append(SessionRequested(agreement))
        elif self._login.held:
            self._events.append(LoginHeld(self._login.initiator_name, self._login.target_name))

    def _refuse_before_login(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        opcode = self._framer.memory[position] & OPCODE_MASK
        raise ProtocolError(
            f"expected a Login Request, but the opcode is {opcode:02x}h",
            status=LoginStatus.INVALID_DURING_LOGIN,
        )

    def resume_login(self) -> SessionRequested | LoginFailed | None:
        """Continue a login that was held. Returns its event, if it is already at its end."""
        try:
            agreement = self._login.resume()
        except ProtocolError as error:
            return self.refuse_session(error)
        return None if agreement is None else SessionRequested(agreement)

    def accept_session(self, tsih: int) -> None:
        """Send the last Login Response and begin the full feature phase."""
        self.agreement = agreement = self._login.accept(tsih)
        self.early = self._writer.window.early
        parameters = agreement.parameters
        self._framer.max_segment_length = parameters.max_recv_data_segment_length
        self._framer.header_digest = self._writer.header_digest = parameters.header_digest
        self._framer.data_digest = parameters.data_digest
        self._writer.data_digest = digest if parameters.data_digest else None
        self._writer.limit_lengths(
            parameters.max_send_data_segment_length, parameters.max_burst_length
        )
        if parameters.immediate_data:
            self._immediate_length = parameters.first_burst_length
        self._text = TextExchange(self._policy, agreement, self._writer)
        self._readers = _DISCOVERY_READERS if agreement.discovery else _NORMAL_READERS
        self._frame_limit = 1 if agreement.discovery else PDUS_AT_ONCE

    def refuse_session(self, error: ProtocolError) -> LoginFailed:
        """Refuse the login with the status of `error`, and end the connection."""
        self._login.refuse(error)
        self._stopped = True
        return LoginFailed(self._login.initiator_name, self._login.target_name, error)

    # SCSI commands and their data

    def _read_command(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        """Read a SCSI Command. This handles the usual ones: in order, and with all their data."""
        opcode, flags, lengths, lun, itt, expected_length, cmd_sn, _, cdb = _unpack_command(
            self._framer.memory, position
        )
        command = Command(itt, lun, cdb, flags, expected_length, cmd_sn)
        window = self._writer.window
        if (
            opcode == _SCSI_COMMAND
            and cmd_sn == window.expected
            and cmd_sn != window.limit
            and not window.early
            and itt not in self._commands
            and itt != RESERVED_TAG
        ):
            direction = flags & _DIRECTION_AND_FINAL
            if not (lengths or direction & _WRITE) and (direction & _READ or not expected_length):
                window.expected = (cmd_sn + 1) & SERIAL_MASK
                self._events.append(command)
                return
            if (  # `lengths` is larger than any length of data if there is an AHS
                direction == _WRITE_AND_FINAL
                and 0 < lengths == expected_length <= self._immediate_length
                and data is not BAD_DIGEST
            ):
                window.expected = (cmd_sn + 1) & SERIAL_MASK
                command.data.append(data)  # type: ignore[arg-type]
                self._events.append(command)
                return
        self._read_other_command(command, opcode, position, data, ahs)

    def _read_other_command(
        self,
        command: Command,
        opcode: int,
        position: int,
        data: memoryview | None,
        ahs: bytes,
    ) -> None:
        """Read a command that is immediate, early or wrong, or that has an AHS or needs data."""
        if not self._intact(data, position):
            return
        if opcode & IMMEDIATE:
            command.credit = 0
            if sum(not other.credit for other in self._commands.values()) >= IMMEDIATE_MAX:
                self._reject(RejectReason.IMMEDIATE_COMMAND_REJECT, position)
                return
        elif not self._writer.window.admits(command.cmd_sn):
            return
        if not command.flags & _READ_OR_WRITE:
            command.expected_length = 0  # without R or W bit, there is no data
        if command.itt in self._commands or command.itt == RESERVED_TAG:
            self._reject(RejectReason.TASK_IN_PROGRESS, position)
            return
        if ahs:
            command.cdb += extended_cdb(ahs)
        assert self.agreement is not None
        refusal = accept_data(command, data, self.agreement.parameters)
        early = not opcode & IMMEDIATE and command.cmd_sn != self._writer.window.expected
        if early:
            command.credit = 0  # if it is aborted before its turn, MaxCmdSN must not move yet
            command.data = [bytes(piece) for piece in command.data]
        self._commands[command.itt] = command
        deliver = partial(self._deliver_command, command, opcode, refusal)
        self._in_order(opcode, command.cmd_sn, deliver)

    def _deliver_command(self, command: Command, opcode: int, refusal: bytes) -> None:
        command.credit = 0 if opcode & IMMEDIATE else 1
        if self._commands.get(command.itt) is not command:  # it was aborted before its turn
            self._writer.window.complete(command.credit)
        elif refusal:
            self.respond(command, CHECK_CONDITION, sense=refusal, data_out_length=0)
        elif command.transfer is not None:
            self._events.append(TransferRequested(command))
        else:
            del self._commands[command.itt]
            self._events.append(command)

    def solicit(self, command: Command, wanted: int) -> Command | None:
        """Ask for the first `wanted` bytes of a command's data. Return it if they are here."""
        transfer = command.transfer
        assert transfer is not None
        transfer.wanted = min(wanted, command.expected_length)
        if transfer.complete:
            del self._commands[command.itt]
            return command
        self._transfers.add(command)
        self.send_r2ts()
        return None

    def send_r2ts(self) -> None:
        """Send the R2Ts that are allowed now. Call this after an abort, which makes room."""
        assert self.agreement is not None
        for r2t in self._transfers.due(self.agreement.parameters):
            r2t.stat_sn = self._writer.stat_sn
            self._writer.queue(r2t)

    def _read_data_out(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        _, flags, lengths, _, itt, ttt, _, data_sn, offset = _unpack_data_out(
            self._framer.memory, position
        )
        length = data_segment_length(lengths)
        command = self._commands.get(itt)
        if command is None or command.transfer is None:
            return  # the command was answered or aborted
        transfer = command.transfer
        if transfer.answer is not None:
            self._discard(transfer, flags)
            return
        if data is BAD_DIGEST or not transfer.in_sequence(data_sn):
            if data is BAD_DIGEST:
                self._reject(RejectReason.DATA_DIGEST_ERROR, position)
            self._fail_transfer(command, transfer, flags)
            return
        transfer.receive(ttt, flags, offset, length)
        if ttt != RESERVED_TAG:
            self._transfers.arrived(transfer, length)
        if data is not None:
            command.data.append(bytes(data))
        if transfer.complete:
            del self._commands[itt]
            self._events.append(command)
        elif transfer.wanted is not None and flags & FINAL:
            self._transfers.add(command)
        self.send_r2ts()

    def _fail_transfer(self, command: Command, transfer: Transfer, flags: int) -> None:
        """End a command whose data is missing: error recovery level 0 cannot get it again.

        See sections 7.8 and 7.9.
        """
        if command.cmd_sn in self._writer.window.early:
            raise ProtocolError("data is missing for a command that cannot be answered yet")
        self.respond(command, CHECK_CONDITION, sense=PROTOCOL_SERVICE_CRC_ERROR)
        self._events.append(TransferFailed(command))
        self._discard(transfer, flags)
        self.send_r2ts()

    def _discard(self, transfer: Transfer, flags: int) -> None:
        """Discard a Data-Out PDU. After the last sequence, give the answer that waits for it."""
        transfer.discard(flags)
        if transfer.answer is not None and not transfer.sequences:
            transfer.answer()
            self.send_r2ts()

    def defer(self, command: Command) -> None:
        """Keep a command's task tag in use, because its answer comes in a later round."""
        self._commands[command.itt] = command

    def respond(
        self,
        command: Command,
        status: int,
        data: Buffer | None = None,
        sense: bytes = b"",
        data_out_length: int | None = None,
        data_in_length: int | None = None,
    ) -> None:
        """Answer a command. If an R2T is unanswered, wait for its data first (section 11.4.2)."""
        transfer = command.transfer
        if transfer is not None and transfer.sequences:
            command.data.clear()
            self._transfers.remove(command)
            transfer.answer = partial(self._respond_late, command, status, sense, data_out_length)
            return
        self._forget(command)
        self._writer.respond(command, status, data, sense, data_out_length, data_in_length)

    def _respond_late(
        self, command: Command, status: int, sense: bytes, data_out_length: int | None
    ) -> None:
        if self._commands.pop(command.itt, None) is not None:
            self._writer.respond(command, status, None, sense, data_out_length)

    def drop(self, command: Command) -> None:
        """End an aborted command without an answer. Data that still arrives is discarded."""
        self._forget(command)
        self._writer.window.complete(command.credit)

    def _forget(self, command: Command) -> None:
        if self._commands.get(command.itt) is command:
            del self._commands[command.itt]
        self._transfers.remove(command)

    def close(self) -> None:
        """Free all data, because the connection is closed."""
        for held in (self.outgoing, self.long_answers, self.early, self._commands):
            held.clear()

    def owed(self) -> dict[int, int]:
        """Return what the initiator must send next; if this stays the same, it is stuck.

        The keys are the task tags of commands that wait for data, and the values how much has
        arrived. If commands wait for an earlier one, RESERVED_TAG has its CmdSN.
        """
        owed = {
            command.itt: command.transfer.received
            for command in self._commands.values()
            if command.transfer is not None and command.transfer.expects_data
        }
        if self.early:
            owed[RESERVED_TAG] = self._writer.window.expected
        return owed

    @property
    def early_length(self) -> int:
        """How many bytes of data the commands have that wait for an earlier one."""
        if not self.early:
            return 0
        waiting = (each for each in self._commands.values() if each.cmd_sn in self.early)
        return sum(len(piece) for command in waiting for piece in command.data)

    # Task management, NOP, text, logout

    def _read_task_management(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = TaskManagementRequest.unpack(self._framer.memory, position)
        self._in_order(request.opcode, request.cmd_sn, partial(self._manage_tasks, request))

    def _manage_tasks(self, request: TaskManagementRequest) -> None:
        event = TaskManagementRequested(
            request.itt,
            request.flags & 0x7F,
            request.lun,
            request.referenced_task_tag,
            0 if request.opcode & IMMEDIATE else 1,
        )
        response = self._respond_without_tasks(request, event.function)
        if response is None:
            self._management.add(request.itt)
            self._events.append(event)
        else:
            self.task_management_response(event, response)

    def _respond_without_tasks(
        self, request: TaskManagementRequest, function: int
    ) -> TaskManagementResponse | None:
        """Return the response if it does not depend on SCSI tasks (section 11.6.1)."""
        assert self.agreement is not None
        if function == TaskManagement.TASK_REASSIGN:
            return TaskManagementResponse.ALLEGIANCE_REASSIGNMENT_NOT_SUPPORTED
        if function >= TaskManagement.QUERY_TASK and self.agreement.parameters.protocol_level < 2:
            return TaskManagementResponse.NOT_SUPPORTED  # these functions need RFC 7144
        if function != TaskManagement.ABORT_TASK:
            return None
        if request.referenced_task_tag in self._management:
            return TaskManagementResponse.FUNCTION_REJECTED  # the tag belongs to no SCSI task
        window = self._writer.window
        if (
            request.referenced_task_tag in self._commands
            or request.ref_cmd_sn == request.cmd_sn
            or serial_distance(request.cmd_sn, request.ref_cmd_sn) >= 1 << 31
            or not window.admits(request.ref_cmd_sn)
        ):
            return None
        # The command was lost on its way. Count it as received, so that later ones need not wait.
        window.deliver(request.ref_cmd_sn, partial(window.complete, 1))
        return TaskManagementResponse.FUNCTION_COMPLETE

    def task_management_response(self, request: TaskManagementRequested, response: int) -> None:
        """Answer a task management request (section 11.6)."""
        self._management.discard(request.itt)
        self._writer.window.complete(request.credit)
        self._writer.queue(
            TaskManagementResult(
                response=response, itt=request.itt, stat_sn=self._writer.next_stat_sn()
            )
        )

    def _read_nop_out(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = NopOut.unpack(self._framer.memory, position)
        if not self._intact(data, position):
            return
        if request.itt != RESERVED_TAG:
            echo = bytes(data) if data is not None else b""
            self._in_order(request.opcode, request.cmd_sn, partial(self._echo, request, echo))
        elif not request.opcode & IMMEDIATE:
            raise ProtocolError("a NOP-Out without a task tag must be immediate")  # section 11.18
        elif request.ttt == self._ping_ttt != RESERVED_TAG:
            self._ping_ttt = RESERVED_TAG
            self._events.append(PingAnswered())

    def _echo(self, request: NopOut, data: bytes) -> None:
        if not request.opcode & IMMEDIATE:
            self._writer.window.complete(1)
        response = NopIn(itt=request.itt, stat_sn=self._writer.next_stat_sn())
        self._writer.queue(response, data[: self._writer.max_segment_length])

    def ping(self, *, again: bool = False) -> bool:
        """Send a NOP-In that must be answered. Return False if the last one is unanswered.

        `again`: send another one then. Only its answer will be an event.
        """
        if self._ping_ttt != RESERVED_TAG and not again:
            return False
        self._ping_ttt = self._transfers.new_ttt()
        self._writer.queue(NopIn(ttt=self._ping_ttt, stat_sn=self._writer.stat_sn))
        return True

    def _read_text(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = TextRequest.unpack(self._framer.memory, position)
        if not self._intact(data, position):
            return
        text = bytes(data) if data is not None else b""
        header = bytes(self._framer.memory[position : position + BHS_LENGTH])
        self._in_order(
            request.opcode, request.cmd_sn, partial(self._exchange_text, request, text, header)
        )

    def _exchange_text(self, request: TextRequest, text: bytes, header: bytes) -> None:
        assert self._text is not None
        window = self._writer.window
        credit = 0 if request.opcode & IMMEDIATE else 1
        try:
            window.complete(credit)
            self._text.receive(request, text)
        except ProtocolError as error:
            if credit:
                window.retract()
            self._writer.queue(
                Reject(reason=error.reason, stat_sn=self._writer.next_stat_sn()), header
            )

    def _read_logout(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = LogoutRequest.unpack(self._framer.memory, position)
        self._in_order(request.opcode, request.cmd_sn, partial(self._log_out, request))

    def _log_out(self, request: LogoutRequest) -> None:
        """Answer what error recovery level 0 does not support; otherwise ask the owner."""
        assert self.agreement is not None
        reason = request.flags & 0x7F
        highest = LogoutReason.REMOVE_CONNECTION_FOR_RECOVERY
        if reason > (LogoutReason.CLOSE_SESSION if self.agreement.discovery else highest):
            raise ProtocolError(
                f"this session does not support logout reason {reason}",
                RejectReason.INVALID_PDU_FIELD,
            )
        if not request.opcode & IMMEDIATE:
            self._writer.window.complete(1)
        if reason == LogoutReason.REMOVE_CONNECTION_FOR_RECOVERY:
            code = LogoutResponseCode.RECOVERY_NOT_SUPPORTED
            self._send_logout_response(request.itt, code)
        elif reason == LogoutReason.CLOSE_CONNECTION and request.cid != self.agreement.cid:
            self._send_logout_response(request.itt, LogoutResponseCode.CID_NOT_FOUND)
        else:
            self._stopped = True
            self._writer.window.early.clear()
            self._events.append(LogoutRequested(request.itt, LogoutReason(reason)))

    def accept_logout(self, event: LogoutRequested) -> None:
        """Answer a logout. Nothing may be sent after this."""
        self._send_logout_response(event.itt, LogoutResponseCode.CLOSED)

    def _send_logout_response(self, itt: int, code: LogoutResponseCode) -> None:
        assert self.agreement is not None
        self._writer.queue(
            LogoutResponse(
                response=code,
                itt=itt,
                stat_sn=self._writer.next_stat_sn(),
                time2wait_s=self.agreement.parameters.default_time2wait_s,
            )
        )

    def request_logout(self, within_s: int) -> None:
        """Ask the initiator to log out (section 11.9.1)."""
        self._notify(AsyncEvent.LOGOUT_REQUESTED, parameter3=within_s)

    def announce_drop(self) -> None:
        """Tell the initiator that the target closes the connection now (section 11.9.1)."""
        assert self.agreement is not None
        cid, time2wait_s = self.agreement.cid, self.agreement.parameters.default_time2wait_s
        self._notify(AsyncEvent.CONNECTION_DROPPED, parameter1=cid, parameter2=time2wait_s)

    def _notify(self, event: AsyncEvent, **parameters: int) -> None:
        stat_sn = self._writer.next_stat_sn()
        self._writer.queue(AsyncMessage(event=event, stat_sn=stat_sn, **parameters))


_Reader = Callable[[TargetConnection, int, memoryview | None, bytes], None]

# How each phase reads the PDUs of an initiator, by opcode.

_LOGIN_READERS: Mapping[int, _Reader] = {
    **dict.fromkeys(range(OPCODE_MASK + 1), TargetConnection._refuse_before_login),
    Opcode.LOGIN_REQUEST: TargetConnection._read_login,
}
_DISCOVERY_READERS: Mapping[int, _Reader] = {
    **dict.fromkeys(range(OPCODE_MASK + 1), TargetConnection._reject_unsupported),
    Opcode.TEXT_REQUEST: TargetConnection._read_text,
    Opcode.LOGOUT_REQUEST: TargetConnection._read_logout,
}
_NORMAL_READERS: Mapping[int, _Reader] = {
    **_DISCOVERY_READERS,
    Opcode.SCSI_COMMAND: TargetConnection._read_command,
    Opcode.DATA_OUT: TargetConnection._read_data_out,
    Opcode.TASK_MANAGEMENT_REQUEST: TargetConnection._read_task_management,
    Opcode.NOP_OUT: TargetConnection._read_nop_out,
}
