"""The target side of one connection: bytes go in, events and buffers come out.

A connection begins with a login. After that it belongs either to a discovery session, which can
only send text requests, or to a normal session. The tables at the end of this module list the PDUs
that each phase accepts.

The owner works in rounds:

    writable()                returns the buffer to receive into
    receive(length)           returns the events for the new bytes
    respond(), solicit() ...  handle the events, now or in a later round
    settle()                  ends the round; the data of its events is no longer valid
    outgoing                  the buffers to send

A SCSI command takes these steps:

    SCSI Command --> CmdSN due? --> all data here? --yes--> Command ------------> respond()
                                         |                     ^
                                         no                    | the last Data-Out
                                         v                     |
                                  TransferRequested --> solicit() --> R2T

If the session has several connections, `receive` leaves commands in `session.queue`. The owner
takes them from there, and passes each to `deliver` of its connection.

The engine does not execute commands and has no clock, so the owner decides when to `ping`.
"""

from collections.abc import Callable, Mapping
from functools import partial

from ..command_window import serial_distance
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
)
from ..digest import digest
from ..framing import BAD_DIGEST, BufferPool, Framer
from ..keys import Parameters
from ..pdu import (
    AsyncMessage,
    DataOut,
    LoginRequest,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    NopOut,
    ScsiCommand,
    TaskManagementRequest,
    TextRequest,
    data_segment_length,
)
from ..text import ProtocolError
from .data_out import (
    COMMAND_CLEARED,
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
from .observer import Observer
from .responses import Buffer, ResponseWriter
from .session import TargetSession
from .session_queue import ABORTS_TASK_SETS, Request
from .task_management import TaskManager
from .text_exchange import TextExchange

CHECK_CONDITION = 0x02  # the SCSI status for transport errors
PDUS_PER_BATCH = 32  # the most PDUs that one call of `receive` reads
# The limit on outstanding immediate commands, which the command window does not cover.
IMMEDIATE_MAX = 32

_READ = int(CommandFlag.READ)
_WRITE = int(CommandFlag.WRITE)
_READ_OR_WRITE = _READ | _WRITE
_DIRECTION_AND_FINAL = _READ_OR_WRITE | FINAL
_WRITE_AND_FINAL = _WRITE | FINAL
_SCSI_COMMAND = int(Opcode.SCSI_COMMAND)
_unpack_command = ScsiCommand.LAYOUT.unpack_from
_unpack_data_out = DataOut.LAYOUT.unpack_from


class TargetConnection:
    """The protocol state of one connection."""

    def __init__(
        self,
        policy: LoginPolicy,
        random_bytes: Callable[[int], bytes],
        pool: BufferPool,
    ) -> None:
        self._policy = policy
        self.framer = Framer(pool, LOGIN_SEGMENT_LENGTH)
        self._writer = ResponseWriter(stat_sn=0)  # the first Login Request sets the real StatSN
        self._login = LoginPhase(policy, random_bytes, self._writer)
        self._readers: Mapping[int, _Reader] = _LOGIN_READERS
        self._frame_limit = 1
        self._events: list[Event] = []
        self.session = TargetSession(Parameters())  # a placeholder until `accept_session`
        self._immediate_length = 0  # the most data that may come with a command
        self._transfers = TransferQueue()
        self._management: TaskManager | None = None
        self._text: TextExchange | None = None
        self._ping_ttt = RESERVED_TAG  # the Target Transfer Tag of the unanswered ping, if any
        self._ping_stat_sn = 0
        self.login_result: LoginResult | None = None
        self.cid = 0
        self._stopped = False
        self.unread = False  # whether `receive(0)` may find more PDUs
        # The owner calls these directly, which saves a delegating call per command.
        self.outgoing = self._writer.outgoing
        self.long_answers = self._writer.long_answers
        self.refill = self._writer.refill
        self.unsent_length = self._writer.unsent_length
        self.corrupt_next_data = self._writer.corrupt_next_data
        self.succeed = self._writer.succeed  # only for commands without a `transfer`
        self.writable = self.framer.writable
        self.settle = self.framer.settle
        self.unfinished_lun = self.framer.unfinished_lun

    # Diagnosis

    def set_observer(self, observer: Observer) -> None:
        """Report to `observer`. Call this before the login."""
        self._writer.observer = observer

    def update_tracing(self) -> None:
        """Follow a change of the observer's `is_tracing`.

        A traced connection uses a separate table of PDU readers, so that tracing costs other
        connections nothing.
        """
        if self.login_result is None:
            return
        self._writer.is_traced = self._writer.observer.is_tracing
        self._readers = _TRACED_READERS if self._writer.is_traced else self._untraced_readers()

    def _untraced_readers(self) -> Mapping[int, _Reader]:
        assert self.login_result is not None
        return _DISCOVERY_READERS if self.login_result.discovery else _NORMAL_READERS

    def _read_traced(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        header = self._header_at(position)
        opcode = header[0] & OPCODE_MASK
        if opcode in _TRACED_OPCODES:
            self._writer.observer.request_received(header, data)
        self._untraced_readers()[opcode](self, position, data, ahs)

    @property
    def login_names(self) -> tuple[str, str]:
        """The names of the initiator and the target, which are empty until they have arrived."""
        return self._login.initiator_name, self._login.target_name

    # Receiving

    def receive(self, length: int) -> list[Event]:
        """Parse the `length` bytes just received into `writable()`, and return their events."""
        events: list[Event] = []
        self.unread = False
        if self._stopped:
            return events
        self._events = events
        framer = self.framer
        framer.received(length)
        frames = framer.frames(self._frame_limit)
        memory, window, commands = framer.memory, self.session.window, self.session.commands
        inlined = self._inlined_opcode()
        for position, data, ahs in frames:
            # The common case of `_read_command` is inlined: an in-order READ, or a WRITE with all
            # its data. If there is an AHS, `lengths` exceeds any data length.
            opcode, flags, lengths, lun, itt, expected, cmd_sn, _, cdb = _unpack_command(
                memory, position
            )
            if (
                opcode == inlined
                and cmd_sn == window.expected != window.limit
                and itt != RESERVED_TAG
                and itt not in commands
                and (
                    (flags & _DIRECTION_AND_FINAL) == _WRITE_AND_FINAL
                    and lengths == expected <= self._immediate_length
                    and data is not BAD_DIGEST
                    if lengths
                    else (flags & _READ_OR_WRITE) == _READ
                )
            ):
                commands[itt] = command = Command(itt, lun, cdb, flags, expected, cmd_sn, self.cid)
                if data is not None:
                    command.data.append(data)
                window.expected = (cmd_sn + 1) & SERIAL_MASK
                events.append(command)
                continue
            reader = self._readers[opcode & OPCODE_MASK]
            try:
                reader(self, position, data, ahs)
            except ProtocolError as error:
                self._fail(error, position)
            if self._stopped:
                return events
            inlined = self._inlined_opcode()
        if framer.broken is not None:
            self._fail(framer.broken, None)
        else:
            self.unread = len(frames) == self._frame_limit
        return events

    def _inlined_opcode(self) -> int | None:
        """Return the opcode that `receive` may handle inline, which is that of SCSI Command.

        Returns None while every command must go through `_read_command`.
        """
        session = self.session
        is_special = session.window.early or session.queue or self._ping_ttt != RESERVED_TAG
        return None if is_special or self._readers is not _NORMAL_READERS else _SCSI_COMMAND

    def _fail(self, error: ProtocolError, position: int | None) -> None:
        """Report a protocol violation to the initiator, and stop the connection."""
        # The error's traceback refers to the events, one of which will hold the error. That cycle
        # would keep a write's data alive outside the memory budget.
        error.__traceback__ = error.__context__ = error.__cause__ = None
        if self._login.begun and self._readers is _LOGIN_READERS:
            self._events.append(self.refuse_session(error))
            return
        if position is not None and self.login_result is not None:
            self._writer.reject(error.reason, self._header_at(position), str(error))
        self._writer.observer.protocol_violated(error)
        self._stopped = True
        self._events.append(ConnectionFailed(error))

    def _reject(self, reason: RejectReason, position: int) -> None:
        """Reject one PDU (section 11.17). The connection continues."""
        self._writer.reject(reason, self._header_at(position))

    def _header_at(self, position: int) -> bytes:
        return bytes(self.framer.memory[position : position + BHS_LENGTH])

    def _reject_unsupported(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        self._reject(RejectReason.COMMAND_NOT_SUPPORTED, position)

    def _intact(self, data: memoryview | None, position: int) -> bool:
        """Return whether a PDU's data digest is correct, and reject the PDU if it is not.

        A rejected PDU counts as not received (section 7.8).
        """
        if data is BAD_DIGEST:
            self._reject(RejectReason.DATA_DIGEST_ERROR, position)
            return False
        return True

    def _enqueue(self, opcode: int, cmd_sn: int, request: Command | Request | None) -> None:
        """Deliver an immediate request now, and any other in CmdSN order."""
        window = self.session.window
        if opcode & IMMEDIATE:
            self._deliver(request)
        elif self.session.queue is not None:
            window.add(cmd_sn, request)
        else:
            for due in window.receive(cmd_sn, request):
                self._deliver(due)

    def deliver(self, request: Command | Request) -> list[Event]:
        """Process a request that was taken from `session.queue`, and return its events."""
        self._events = []
        self._deliver(request)
        return self._events

    def _deliver(self, request: object) -> None:
        match request:
            case Command():
                self._deliver_command(request)
            case Request(_, TaskManagementRequest() as pdu):
                self._manage_tasks(pdu)
            case Request(_, NopOut() as pdu, _, data):
                self._echo(pdu, data)
            case Request(_, TextRequest() as pdu, header, data):
                self._exchange_text(pdu, data, header)
            case Request(_, LogoutRequest() as pdu):
                self._log_out(pdu)
            case _:  # None, for a request that was aborted before its CmdSN was due
                self.session.window.complete(1)

    # Login

    def _read_login(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = LoginRequest.unpack(self.framer.memory, position)
        login_result = self._login.receive(request, bytes(data) if data is not None else b"")
        if login_result is not None:
            self._events.append(SessionRequested(login_result))
        elif self._login.held:
            self._events.append(LoginHeld(*self.login_names))

    def _refuse_before_login(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        opcode = self.framer.memory[position] & OPCODE_MASK
        raise ProtocolError(
            f"expected a Login Request, but the opcode is {opcode:02x}h",
            status=LoginStatus.INVALID_DURING_LOGIN,
        )

    def resume_login(self) -> SessionRequested | LoginFailed | None:
        """Continue a held login. Return an event if the login has now succeeded or failed."""
        try:
            login_result = self._login.resume()
        except ProtocolError as error:
            return self.refuse_session(error)
        return None if login_result is None else SessionRequested(login_result)

    def accept_session(self, tsih: int, session: TargetSession) -> None:
        """Send the final Login Response, and begin the full feature phase of `session`."""
        login_result = self._login.accept(tsih, session.window if session.connections else None)
        self.login_result, self.cid, self.session = login_result, login_result.cid, session
        self._writer.commands = session.commands
        parameters = session.attach(self.cid, self, self._writer.window, login_result.parameters)
        login_result.parameters = parameters
        self.framer.max_segment_length = parameters.max_recv_data_segment_length
        self.framer.header_digest = self._writer.header_digest = parameters.header_digest
        self.framer.data_digest = parameters.data_digest
        self._writer.data_digest = digest if parameters.data_digest else None
        self._writer.limit_lengths(
            parameters.max_send_data_segment_length, parameters.max_burst_length
        )
        if parameters.immediate_data:
            self._immediate_length = parameters.first_burst_length
        self._management = TaskManager(session, self.cid, self._writer)
        self._text = TextExchange(self._policy, login_result, self._writer)
        self._frame_limit = 1 if login_result.discovery else PDUS_PER_BATCH
        self._writer.observer.login_accepted(login_result)
        self.update_tracing()

    def refuse_session(self, error: ProtocolError) -> LoginFailed:
        """Deny the login with the status of `error`, and stop the connection."""
        self._login.refuse(error)
        self._stopped = True
        self._writer.observer.login_denied(*self.login_names, error)
        return LoginFailed(*self.login_names, error)

    # SCSI commands and their data

    def _read_command(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        opcode, flags, _, lun, itt, expected_length, cmd_sn, exp_stat_sn, cdb = _unpack_command(
            self.framer.memory, position
        )
        if self._ping_ttt != RESERVED_TAG and self._acknowledges_ping(exp_stat_sn):
            self._ping_answered()
        command = Command(itt, lun, cdb, flags, expected_length, cmd_sn, self.cid)
        session = self.session
        if not self._intact(data, position):
            return
        if opcode & IMMEDIATE:
            command.credit = 0
            if sum(not other.credit for other in session.commands.values()) >= IMMEDIATE_MAX:
                self._reject(RejectReason.IMMEDIATE_COMMAND_REJECT, position)
                return
        elif not session.window.accepts(command.cmd_sn):
            return
        if not command.flags & _READ_OR_WRITE:
            command.expected_length = 0  # without R or W bit, there is no data
        if command.itt in session.commands or command.itt == RESERVED_TAG:
            self._reject(RejectReason.TASK_IN_PROGRESS, position)
            return
        if ahs:
            command.cdb += extended_cdb(ahs)
        command.rejection = accept_data(command, data, session.parameters)
        if session.queue or (command.credit and command.cmd_sn != session.window.expected):
            command.data = [bytes(piece) for piece in command.data]
        session.commands[command.itt] = command
        if session.queue and opcode & IMMEDIATE:
            session.queue.immediate.append(command)
        else:
            self._enqueue(opcode, command.cmd_sn, command)

    def _deliver_command(self, command: Command) -> None:
        if command.rejection:
            self.respond(command, CHECK_CONDITION, sense=command.rejection, data_out_length=0)
        else:
            self._events.append(TransferRequested(command) if command.transfer else command)

    def solicit(self, command: Command, wanted: int) -> Command | None:
        """Request the first `wanted` bytes of a command's data.

        Returns the command if those bytes have already arrived, and otherwise None.
        """
        transfer = command.transfer
        assert transfer is not None
        transfer.wanted = min(wanted, command.expected_length)
        if transfer.complete:
            return command
        self._transfers.add(command)
        self.send_r2ts()
        return None

    def send_r2ts(self) -> None:
        """Send the R2Ts that are allowed now. Call this after an abort, which frees capacity."""
        for r2t in self._transfers.due(self.session.parameters):
            self._writer.queue_r2t(r2t)

    def _read_data_out(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        _, flags, lengths, _, itt, ttt, _, data_sn, offset = _unpack_data_out(
            self.framer.memory, position
        )
        length = data_segment_length(lengths)
        command = self.session.commands.get(itt)
        if command is None or command.transfer is None or command.transfer.complete:
            return  # the command needs no more data, or has ended
        if command.cid != self.cid:
            return  # the data is for an aborted command, whose tag another connection has reused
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
            self._events.append(command)
        elif transfer.wanted is not None and flags & FINAL:
            self._transfers.add(command)
        self.send_r2ts()

    def _fail_transfer(self, command: Command, transfer: Transfer, flags: int) -> None:
        """Fail a command that lost data, which error recovery level 0 cannot request again.

        See sections 7.8 and 7.9.
        """
        if self.session.is_early(command):
            raise ProtocolError("data is missing for a command that cannot be answered yet")
        self.respond(command, CHECK_CONDITION, sense=PROTOCOL_SERVICE_CRC_ERROR)
        self._events.append(TransferFailed(command))
        self._discard(transfer, flags)
        self.send_r2ts()

    def _discard(self, transfer: Transfer, flags: int) -> None:
        """Discard a Data-Out PDU. After the last sequence, send the deferred response."""
        transfer.discard(flags)
        if transfer.answer is not None and not transfer.sequences:
            transfer.answer()
            self.send_r2ts()

    def respond(
        self,
        command: Command,
        status: int,
        data: Buffer | None = None,
        sense: bytes = b"",
        data_out_length: int | None = None,
        data_in_length: int | None = None,
    ) -> None:
        """Respond to a command. If data is still due, wait for it first (section 11.4.2)."""
        transfer = command.transfer
        if transfer is not None:
            self._transfers.remove(command)
            if transfer.sequences:
                command.data.clear()
                transfer.answer = partial(
                    self._writer.respond, command, status, None, sense, data_out_length
                )
                return
        self._writer.respond(command, status, data, sense, data_out_length, data_in_length)

    def drop(self, command: Command) -> None:
        """End an aborted command without a response. Data that still arrives is discarded.

        A command that was sent after the task management request, but arrived first on another
        connection, does get a response: the initiator expects one, and then retries the command.
        """
        if self.session.queue is not None and command in self.session.queue.overtaking:
            command.aborted = True
            self.respond(command, CHECK_CONDITION, sense=COMMAND_CLEARED, data_out_length=0)
            return
        self._transfers.remove(command)
        self.session.abort(command)
        self._writer.observer.command_ended(command, None)

    def leave_session(self) -> None:
        """Terminate the outstanding commands of this connection, and stop reading. Idempotent."""
        self._stopped = True
        if self.session.connections:
            for command in self.session.commands_of(self.cid):
                self._writer.observer.command_ended(command, None)
            self.session.detach(self.cid)
            self.session = TargetSession(self.session.parameters)

    def close(self) -> None:
        """Terminate the outstanding commands and free all data, because the connection closed."""
        self.outgoing.clear()
        self.long_answers.clear()
        self.leave_session()

    # Task management, NOP, text, logout

    def _read_task_management(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = TaskManagementRequest.unpack(self.framer.memory, position)
        queue = self.session.queue
        if not (
            queue and request.opcode & IMMEDIATE and (request.flags & 0x7F) in ABORTS_TASK_SETS
        ):
            self._enqueue(request.opcode, request.cmd_sn, Request(self.cid, request))
        elif len(queue.immediate) < 2 * IMMEDIATE_MAX:
            queue.immediate.append(Request(self.cid, request))
        else:
            self._reject(RejectReason.IMMEDIATE_COMMAND_REJECT, position)

    def _manage_tasks(self, request: TaskManagementRequest) -> None:
        assert self._management is not None
        skip = partial(self._enqueue, _SCSI_COMMAND, request=None)
        if (event := self._management.receive(request, skip)) is not None:
            self._events.append(event)

    def task_management_response(self, request: TaskManagementRequested, response: int) -> None:
        """Respond to a task management request (section 11.6)."""
        assert self._management is not None
        self._management.respond(request, response)

    def _read_nop_out(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = NopOut.unpack(self.framer.memory, position)
        if not self._intact(data, position):
            return
        if request.itt != RESERVED_TAG:
            copy = Request(self.cid, request, data=bytes(data or b""))
            self._enqueue(request.opcode, request.cmd_sn, copy)
        elif not request.opcode & IMMEDIATE:
            raise ProtocolError("a NOP-Out without a task tag must be immediate")  # section 11.18
        elif request.ttt == self._ping_ttt != RESERVED_TAG:
            self._ping_answered()

    def _acknowledges_ping(self, exp_stat_sn: int) -> bool:
        """Return whether ExpStatSN acknowledges a response that was sent after the last ping.

        That proves as much as a reply does, for initiators that ignore pings, such as iPXE.
        """
        sent = serial_distance(self._writer.stat_sn, self._ping_stat_sn)
        return 0 < serial_distance(exp_stat_sn, self._ping_stat_sn) <= sent

    def _ping_answered(self) -> None:
        self._ping_ttt = RESERVED_TAG
        self._events.append(PingAnswered())
        if self.session.queue is not None:
            self.session.queue.confirm(self.cid)

    def _echo(self, request: NopOut, data: bytes) -> None:
        if not request.opcode & IMMEDIATE:
            self._writer.window.complete(1)
        response = NopIn(itt=request.itt, stat_sn=self._writer.next_stat_sn())
        self._writer.queue(response, data[: self._writer.max_segment_length])

    def ping(self, *, again: bool = False) -> bool:
        """Send a NOP-In that requires a reply, and return whether it was sent.

        While an earlier ping is unanswered, a new one is sent only with `again`. Only the reply to
        the newest ping is reported.
        """
        if self._ping_ttt != RESERVED_TAG and not again:
            return False
        self._ping_ttt, self._ping_stat_sn = self._transfers.new_ttt(), self._writer.stat_sn
        self._writer.queue(NopIn(ttt=self._ping_ttt, stat_sn=self._writer.stat_sn))
        return True

    def _read_text(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = TextRequest.unpack(self.framer.memory, position)
        if self._intact(data, position):
            copy = Request(self.cid, request, self._header_at(position), bytes(data or b""))
            self._enqueue(request.opcode, request.cmd_sn, copy)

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
            self._writer.reject(error.reason, header, str(error))

    def _read_logout(self, position: int, data: memoryview | None, ahs: bytes) -> None:
        request = LogoutRequest.unpack(self.framer.memory, position)
        self._enqueue(request.opcode, request.cmd_sn, Request(self.cid, request))

    def _log_out(self, request: LogoutRequest) -> None:
        """Report a logout to the owner, unless error recovery level 0 does not support it."""
        assert self.login_result is not None
        reason = request.flags & 0x7F
        highest = LogoutReason.REMOVE_CONNECTION_FOR_RECOVERY
        if reason > (LogoutReason.CLOSE_SESSION if self.login_result.discovery else highest):
            raise ProtocolError(
                f"this session does not support logout reason {reason}",
                RejectReason.INVALID_PDU_FIELD,
            )
        if not request.opcode & IMMEDIATE:
            self._writer.window.complete(1)
        cid = self.cid if reason == LogoutReason.CLOSE_SESSION else request.cid
        if reason == LogoutReason.REMOVE_CONNECTION_FOR_RECOVERY:
            code = LogoutResponseCode.RECOVERY_NOT_SUPPORTED
            self._send_logout_response(request.itt, code)
        elif cid not in self.session.connections:
            self._send_logout_response(request.itt, LogoutResponseCode.CID_NOT_FOUND)
        else:
            self._stopped |= cid == self.cid
            if self.session.queue is None:
                self._writer.window.early.clear()
            self._events.append(LogoutRequested(request.itt, LogoutReason(reason), cid))

    def accept_logout(self, event: LogoutRequested) -> None:
        """Confirm a logout. After this, nothing may be sent on the connection that it closes."""
        if event.reason is LogoutReason.CLOSE_SESSION or event.cid == self.cid:
            self.session.has_logged_out = True  # a connection with siblings has left it by now
        self._send_logout_response(event.itt, LogoutResponseCode.CLOSED)

    def _send_logout_response(self, itt: int, code: LogoutResponseCode) -> None:
        assert self.login_result is not None
        self._writer.queue(
            LogoutResponse(
                response=code,
                itt=itt,
                stat_sn=self._writer.next_stat_sn(),
                time2wait_s=self.login_result.parameters.default_time2wait_s,
            )
        )

    def request_logout(self, within_s: int) -> None:
        """Ask the initiator to log out (section 11.9.1)."""
        self.session.was_asked_to_log_out = True
        self._notify(AsyncEvent.LOGOUT_REQUESTED, parameter3=within_s)

    def announce_drop(self) -> None:
        """Notify the initiator that the target is dropping the connection (section 11.9.1)."""
        assert self.login_result is not None
        time2wait_s = self.login_result.parameters.default_time2wait_s
        self._notify(AsyncEvent.CONNECTION_DROPPED, parameter1=self.cid, parameter2=time2wait_s)

    def _notify(self, event: AsyncEvent, **parameters: int) -> None:
        stat_sn = self._writer.next_stat_sn()
        self._writer.queue(AsyncMessage(event=event, stat_sn=stat_sn, **parameters))


_Reader = Callable[[TargetConnection, int, memoryview | None, bytes], None]

# The reader for each opcode, in each phase.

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
_TRACED_READERS: Mapping[int, _Reader] = dict.fromkeys(
    range(OPCODE_MASK + 1), TargetConnection._read_traced
)
_TRACED_OPCODES = frozenset(
    {
        Opcode.SCSI_COMMAND,
        Opcode.TASK_MANAGEMENT_REQUEST,
        Opcode.TEXT_REQUEST,
        Opcode.LOGOUT_REQUEST,
    }
)
