"""The initiator's engine for one connection: requests and bytes in, events out.

This is the counterpart of `target.connection`, and shares its layouts, framing and key table. Each
request has a method that returns its task tag, and an event with that tag reports the result. The
engine never retries. Its owner drives it in rounds:

    begin(), command() ...    queue requests
    take_outgoing()           send these buffers
    writable()                put received bytes there
    receive(length)           returns their events

By default, the engine enforces everything that the RFC requires of the target's sequence numbers
and lengths, so that the tests can use it to check the target's engine. The client is more lenient;
see `InitiatorSettings`.
"""

from collections.abc import Callable, Mapping
from functools import partial
from struct import Struct

from ..constants import (
    BHS_LENGTH,
    CONTINUE,
    FINAL,
    IMMEDIATE,
    RESERVED_TAG,
    AhsType,
    CommandFlag,
    DataInFlag,
    LogoutReason,
    Opcode,
    TaskManagement,
)
from ..framing import BAD_DIGEST, BufferPool, Framer
from ..pdu import (
    AsyncMessage,
    DataIn,
    LoginRequest,
    LoginResponse,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    NopOut,
    ReadyToTransfer,
    Reject,
    ScsiCommand,
    ScsiResponse,
    TaskManagementRequest,
    TaskManagementResult,
    TextRequest,
    TextResponse,
    opcode_of,
)
from ..target.login import LOGIN_SEGMENT_LENGTH
from ..target.responses import Buffer
from ..text import ProtocolError, TextAssembler, decode_pairs, encode_pairs
from .events import (
    AsyncMessageReceived,
    CommandFinished,
    InitiatorEvent,
    LoginFailed,
    LoginFinished,
    LogoutFinished,
    PingReturned,
    RequestRejected,
    TargetFailed,
    TaskManagementFinished,
    TextFinished,
)
from .login import InitiatorLogin, InitiatorSettings, LoginRefused
from .requests import RequestWriter

Header = tuple[memoryview, int]  # the receive buffer, and the offset of a header in it
# Takes the receive buffer, a header's offset and the data segment. Returns whether it handled the
# PDU.
FastPath = Callable[[memoryview, int, memoryview], bool]

CDB_IN_HEADER_LENGTH = 16
FRAMES_PER_ROUND = 256
RECEIVE_BUFFER_LENGTH = 1 << 20  # bytes; a PDU that does not fit needs a newly mapped buffer
_EXTENDED_CDB = Struct(">HBx")
_SENSE_LENGTH = Struct(">H")
_LOGIN_TAG = 0
# Limits for one text response: enough for the addresses of thousands of targets.
TEXT_LENGTH_MAXIMUM = 4 << 20
TEXT_PAIRS_MAXIMUM = 65536


class PendingCommand:
    """An outstanding SCSI command. Lengths and offsets are in bytes."""

    __slots__ = ("data_in", "data_out", "data_pdus", "header", "lun", "r2ts", "received")

    def __init__(self, header: ScsiCommand, data_out: memoryview, read_length: int) -> None:
        self.header = header
        self.lun = header.lun
        self.data_out = data_out
        self.data_in = bytearray(read_length)
        self.received = 0
        self.data_pdus = 0  # the next DataSN
        self.r2ts = 0  # the next R2TSN


class InitiatorConnection:
    """A connection and its session. Each session has exactly one connection."""

    def __init__(self, settings: InitiatorSettings, random_bytes: Callable[[int], bytes]) -> None:
        self.settings = settings
        self.login = InitiatorLogin(settings, random_bytes)
        self.parameters = self.login.parameters
        self.writer = RequestWriter(1, self.parameters)
        self.tsih = 0
        self.commands: dict[int, PendingCommand] = {}
        self._forgotten: set[int] = set()  # tags of aborted commands that may still get a response
        self.closed = False
        self._framer = Framer(BufferPool(RECEIVE_BUFFER_LENGTH, keep=1), LOGIN_SEGMENT_LENGTH)
        self._events: list[InitiatorEvent] = []
        self._first_response = True
        self._last_tag = _LOGIN_TAG
        self._text = TextAssembler()
        self._text_tag = RESERVED_TAG

    # Requests

    def begin(self) -> None:
        """Queue the first Login Request."""
        self._send_login(*self.login.begin())

    def command(
        self,
        lun: int,
        cdb: bytes,
        *,
        data_out: Buffer = b"",
        read_length: int = 0,
        attribute: int = 1,
        immediate: bool = False,
    ) -> int:
        """Queue a SCSI command, with as much unsolicited data as allowed. Return its task tag.

        `lun` is the eight-byte LUN as an integer. A command has either `data_out`, or up to
        `read_length` bytes of data-in. `CommandFinished` reports the result.
        """
        assert not (len(data_out) and read_length), "bidirectional commands are not supported"
        itt = self._next_tag()
        view = memoryview(data_out)
        inline, unsolicited_end = self.unsolicited(len(view))
        flags = attribute | (CommandFlag.WRITE if len(view) else 0)
        flags |= CommandFlag.READ if read_length else 0
        flags |= FINAL if unsolicited_end == inline else 0
        header = ScsiCommand(
            Opcode.SCSI_COMMAND | (IMMEDIATE if immediate else 0),
            flags,
            0,
            lun,
            itt,
            len(view) or read_length,
            cdb=cdb[:CDB_IN_HEADER_LENGTH].ljust(CDB_IN_HEADER_LENGTH, b"\0"),
        )
        self.commands[itt] = PendingCommand(header, view, read_length)
        rest = partial(self.writer.send_data, itt, view, inline, unsolicited_end)
        self.writer.request(header, view[:inline], _extended_cdb(cdb), rest)
        return itt

    def nop_out(self, data: Buffer = b"") -> int:
        """Queue a ping; `PingReturned` answers it."""
        itt = self._next_tag()
        self.writer.request(NopOut(Opcode.NOP_OUT | IMMEDIATE, itt=itt), data)
        return itt

    def send_targets(self) -> int:
        """Ask for all targets and their addresses (appendix C); `TextFinished` answers it."""
        self._text_tag = self._next_tag()
        self._text = TextAssembler(TEXT_LENGTH_MAXIMUM)
        request = TextRequest(itt=self._text_tag)
        self.writer.request(request, encode_pairs([("SendTargets", "All")]))
        return self._text_tag

    def task_management(
        self, function: TaskManagement, lun: int = 0, referenced_task_tag: int = RESERVED_TAG
    ) -> int:
        """Queue a task management request; `TaskManagementFinished` answers it."""
        itt = self._next_tag()
        opcode = Opcode.TASK_MANAGEMENT_REQUEST | IMMEDIATE
        request = TaskManagementRequest(opcode, FINAL | function, 0, lun, itt, referenced_task_tag)
        if referenced := self.commands.get(referenced_task_tag):
            request.ref_cmd_sn = referenced.header.cmd_sn  # section 11.5.5
        self.writer.request(request)
        return itt

    def logout(self) -> int:
        """Queue a request to close the session; `LogoutFinished` answers it."""
        itt = self._next_tag()
        flags = FINAL | LogoutReason.CLOSE_SESSION
        self.writer.request(LogoutRequest(Opcode.LOGOUT_REQUEST | IMMEDIATE, flags, itt=itt))
        return itt

    def forget(self, itt: int) -> None:
        """Forget a command that a task management request has aborted.

        If it is still waiting for the command window, it is never sent. Responses to it are ignored
        or, with `strict`, treated as a protocol error.
        """
        if self.commands.pop(itt, None) is not None:
            self.writer.withdraw(itt)
            if not self.settings.strict:
                self._forgotten.add(itt)

    def take_outgoing(self) -> list[Buffer]:
        """Return the buffers to send, in order, and forget them."""
        outgoing, self.writer.outgoing = self.writer.outgoing, []
        return outgoing

    def _next_tag(self) -> int:
        self._last_tag = (self._last_tag + 1) % RESERVED_TAG
        return self._last_tag

    def unsolicited(self, expected: int) -> tuple[int, int]:
        """Return where the immediate data and all unsolicited data end (section 4.2.5.2)."""
        agreed = self.parameters
        burst = min(expected, agreed.first_burst_length)
        inline = min(burst, agreed.max_send_data_segment_length) if agreed.immediate_data else 0
        return inline, inline if agreed.initial_r2t else burst

    def _send_login(self, flags: int, data: bytes) -> None:
        header = LoginRequest(
            flags=flags,
            lengths=len(data),
            isid=self.settings.isid,
            itt=_LOGIN_TAG,
            cmd_sn=self.writer.cmd_sn,
            exp_stat_sn=self.writer.exp_stat_sn,
        )
        self.writer.queue(header, data)

    # Responses

    def writable(self) -> memoryview:
        """Return the free part of the receive buffer, for the next bytes."""
        return self._framer.writable()

    def receive(self, length: int, fast_path: FastPath | None = None) -> list[InitiatorEvent]:
        """Parse the `length` bytes just received into `writable()`, and return their events.

        Each PDU is first offered to `fast_path`, which returns whether it has handled it.
        """
        framer = self._framer
        framer.received(length)
        try:
            while frames := framer.frames(FRAMES_PER_ROUND if self.login.done else 1):
                for position, data, _ in frames:
                    if data is None:
                        data = _NO_DATA
                    elif data is BAD_DIGEST:
                        raise ProtocolError("the data digest is wrong")
                    if fast_path is None or not fast_path(framer.memory, position, data):
                        self._dispatch((framer.memory, position), data)
            if framer.broken is not None:
                raise framer.broken
        except ProtocolError as error:
            self._fail(error)
        framer.settle()
        events, self._events = self._events, []
        return events

    def _fail(self, error: ProtocolError) -> None:
        self.closed = True
        if isinstance(error, LoginRefused):
            self._events.append(LoginFailed(error.status_code, error.target_address))
        else:
            self._events.append(TargetFailed(error))

    def _dispatch(self, header: Header, data: memoryview) -> None:
        opcode = opcode_of(*header)
        table = _FULL_FEATURE if self.login.done else _LOGIN
        handler = table.get(opcode)
        if handler is None:
            raise ProtocolError(f"unexpected opcode {opcode:02x}h")
        handler(self, header, data)

    def _on_login(self, header: Header, data: memoryview) -> None:
        response = LoginResponse.unpack(*header)
        if not response.status and self._first_response:
            self._first_response = False
            self.writer.exp_stat_sn = response.stat_sn
        if not response.status:
            self.writer.acknowledge(response)
        following = self.login.receive(response, bytes(data))
        if following is not None:
            self._send_login(*following)
            return
        self.tsih = response.tsih
        self.writer.digests = True
        self._framer.max_segment_length = self.parameters.max_recv_data_segment_length
        self._framer.header_digest = self.parameters.header_digest
        self._framer.data_digest = self.parameters.data_digest
        self._events.append(LoginFinished(self.tsih, self.parameters, self.login.declared))

    def _command_of(self, itt: int) -> PendingCommand | None:
        """Return the command with this task tag, None if it is forgotten."""
        pending = self.commands.get(itt)
        if pending is None and itt not in self._forgotten:
            raise ProtocolError(f"a response with the unknown task tag {itt:08x}h")
        return pending

    def _on_data_in(self, header: Header, data: memoryview) -> None:
        pdu = DataIn.unpack(*header)
        pending = self._command_of(pdu.itt)
        if pending is None:
            self._ignore(pdu)
            return
        if pdu.data_sn != pending.data_pdus:
            raise ProtocolError(f"DataSN is {pdu.data_sn} instead of {pending.data_pdus}")
        end = pdu.buffer_offset + len(data)
        if pdu.buffer_offset != pending.received or end > len(pending.data_in):
            raise ProtocolError("Data-In with a wrong Buffer Offset or too much data")
        pending.data_in[pdu.buffer_offset : end] = data
        pending.received = end
        pending.data_pdus += 1
        if not pdu.flags & DataInFlag.STATUS:
            self.writer.move_window(pdu.exp_cmd_sn, pdu.max_cmd_sn)
            return
        if not pdu.flags & FINAL:
            raise ProtocolError("Data-In with status but without the F bit")
        self.writer.acknowledge(pdu)
        self._finish(pdu.itt, 0, pdu.status, b"", _residual(pdu.flags, pdu.residual))

    def _ignore(self, pdu: DataIn) -> None:
        if pdu.flags & DataInFlag.STATUS:
            self.writer.acknowledge(pdu)
        else:
            self.writer.move_window(pdu.exp_cmd_sn, pdu.max_cmd_sn)

    def _on_scsi_response(self, header: Header, data: memoryview) -> None:
        pdu = ScsiResponse.unpack(*header)
        pending = self._command_of(pdu.itt)
        self.writer.acknowledge(pdu)
        if pending is None:
            return
        pdus = pending.data_pdus + pending.r2ts
        if self.settings.strict and not pdu.response and pdu.exp_data_sn != pdus:
            raise ProtocolError(f"ExpDataSN is {pdu.exp_data_sn} after {pdus} Data-In and R2T PDUs")
        residual = _residual(pdu.flags, pdu.residual)
        self._finish(pdu.itt, pdu.response, pdu.status, sense_in(data), residual)

    def _finish(self, itt: int, response: int, status: int, sense: bytes, residual: int) -> None:
        pending = self.commands.pop(itt)
        data = memoryview(pending.data_in)[: pending.received]
        self._events.append(CommandFinished(itt, response, status, data, sense, residual))

    def _on_r2t(self, header: Header, data: memoryview) -> None:
        pdu = ReadyToTransfer.unpack(*header)
        pending = self._command_of(pdu.itt)
        self.writer.acknowledge(pdu, has_status=False)
        if pending is None:
            return
        if pdu.r2t_sn != pending.r2ts or pdu.ttt == RESERVED_TAG:
            raise ProtocolError("R2T with a wrong R2TSN or without a Target Transfer Tag")
        pending.r2ts += 1
        self.writer.answer_r2t(pdu, pending.data_out, pending.lun)

    def _on_nop_in(self, header: Header, data: memoryview) -> None:
        pdu = NopIn.unpack(*header)
        self.writer.acknowledge(pdu, has_status=pdu.itt != RESERVED_TAG)
        if pdu.itt != RESERVED_TAG:
            self._events.append(PingReturned(pdu.itt, bytes(data)))
        if pdu.ttt != RESERVED_TAG:
            answer = NopOut(Opcode.NOP_OUT | IMMEDIATE, lun=pdu.lun, ttt=pdu.ttt)
            self.writer.request(answer, bytes(data))

    def _on_text(self, header: Header, data: memoryview) -> None:
        pdu = TextResponse.unpack(*header)
        self.writer.acknowledge(pdu)
        if pdu.itt != self._text_tag:
            raise ProtocolError("a Text Response without a text request")
        final = bool(pdu.flags & FINAL)
        if final is not (pdu.ttt == RESERVED_TAG) or (final and pdu.flags & CONTINUE):
            raise ProtocolError("a Text Response with contradictory F, C and Target Transfer Tag")
        whole = self._text.add(data, more=not final)
        if whole is None:  # an empty request asks for the next part
            self.writer.request(TextRequest(itt=self._text_tag, ttt=pdu.ttt))
            return
        self._text_tag = RESERVED_TAG
        self._events.append(TextFinished(pdu.itt, decode_pairs(whole, TEXT_PAIRS_MAXIMUM)))

    def _on_task_management(self, header: Header, data: memoryview) -> None:
        pdu = TaskManagementResult.unpack(*header)
        self.writer.acknowledge(pdu)
        self._events.append(TaskManagementFinished(pdu.itt, pdu.response))

    def _on_logout(self, header: Header, data: memoryview) -> None:
        pdu = LogoutResponse.unpack(*header)
        self.writer.acknowledge(pdu)
        self.closed = not pdu.response
        self._events.append(LogoutFinished(pdu.itt, pdu.response))

    def _on_async(self, header: Header, data: memoryview) -> None:
        pdu = AsyncMessage.unpack(*header)
        self.writer.acknowledge(pdu)
        parameters = pdu.parameter1, pdu.parameter2, pdu.parameter3
        self._events.append(AsyncMessageReceived(pdu.event, pdu.lun, parameters, bytes(data)))

    def _on_reject(self, header: Header, data: memoryview) -> None:
        pdu = Reject.unpack(*header)
        self.writer.acknowledge(pdu)
        if len(data) < BHS_LENGTH:
            raise ProtocolError("a Reject without the rejected header")
        rejected = NopOut.unpack(data)
        if opcode_of(data) == Opcode.SCSI_COMMAND:
            self.commands.pop(rejected.itt, None)
        self._events.append(RequestRejected(pdu.reason, rejected.itt))


_NO_DATA = memoryview(b"")


def sense_in(data: memoryview) -> bytes:
    """Return the sense data in the data segment of a SCSI Response (section 11.4.7)."""
    if len(data) < _SENSE_LENGTH.size:
        return b""
    (length,) = _SENSE_LENGTH.unpack_from(data)
    return bytes(data[_SENSE_LENGTH.size : _SENSE_LENGTH.size + length])


def _extended_cdb(cdb: bytes) -> bytes:
    """Return the header segment for the bytes of a CDB after its first 16 (section 11.2.2.3)."""
    rest = cdb[CDB_IN_HEADER_LENGTH:]
    if not rest:
        return b""
    head = _EXTENDED_CDB.pack(len(rest) + 1, AhsType.EXTENDED_CDB)
    return head + rest + bytes(-len(rest) % 4)


def _residual(flags: int, count: int) -> int:
    """Return the residual: positive for an overflow, negative for an underflow (11.4.5)."""
    if flags & DataInFlag.OVERFLOW and flags & DataInFlag.UNDERFLOW:
        raise ProtocolError("a residual with overflow and underflow")
    if flags & DataInFlag.OVERFLOW:
        return count
    if flags & DataInFlag.UNDERFLOW:
        return -count
    if count:
        raise ProtocolError("a residual count without overflow or underflow")
    return 0


Handler = Callable[[InitiatorConnection, Header, memoryview], None]

_LOGIN: Mapping[int, Handler] = {Opcode.LOGIN_RESPONSE: InitiatorConnection._on_login}
_FULL_FEATURE: Mapping[int, Handler] = {
    Opcode.NOP_IN: InitiatorConnection._on_nop_in,
    Opcode.SCSI_RESPONSE: InitiatorConnection._on_scsi_response,
    Opcode.TASK_MANAGEMENT_RESPONSE: InitiatorConnection._on_task_management,
    Opcode.TEXT_RESPONSE: InitiatorConnection._on_text,
    Opcode.DATA_IN: InitiatorConnection._on_data_in,
    Opcode.LOGOUT_RESPONSE: InitiatorConnection._on_logout,
    Opcode.R2T: InitiatorConnection._on_r2t,
    Opcode.ASYNC_MESSAGE: InitiatorConnection._on_async,
    Opcode.REJECT: InitiatorConnection._on_reject,
}
