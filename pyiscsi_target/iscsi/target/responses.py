"""Sending the data and the status of commands (RFC 7143 sections 11.4 and 11.7).

A read gets Data-In PDUs. None is longer than the initiator can receive, and the F bit ends a
sequence after each MaxBurstLength bytes. If the status is GOOD, the last Data-In carries it (S
bit), so a short read needs only one PDU. All other commands get a SCSI Response, with sense data if
they failed. Both report the residual: the difference between the length that the CDB specifies and
the length that the initiator expects.

    Data-In  DataSN=0          Data-In  DataSN=1 F S, status GOOD
    Data-In  DataSN=0 F        SCSI Response  status CHECK CONDITION, sense data

Each PDU with a status consumes the next StatSN, and the initiator acknowledges it with ExpStatSN
(section 4.2.2.2). R2Ts and some NOP-Ins carry the next StatSN without consuming it.

`outgoing` is a list of buffers, which are never joined: a read adds a header and its data, and one
`sendmsg` sends them all.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from struct import Struct

from ..command_window import CommandWindow
from ..constants import (
    FINAL,
    RESERVED_TAG,
    SERIAL_MASK,
    CommandFlag,
    DataInFlag,
    Opcode,
    RejectReason,
)
from ..digest import digest
from ..pdu import DataIn, ReadyToTransfer, Reject, ScsiResponse, TargetPdu
from .data_out import Command
from .observer import Observer

Buffer = bytes | bytearray | memoryview

_DATA_IN = int(Opcode.DATA_IN)
_SCSI_RESPONSE = int(Opcode.SCSI_RESPONSE)
_READ = int(CommandFlag.READ)
_WRITE = int(CommandFlag.WRITE)
_OVERFLOW = int(DataInFlag.OVERFLOW)
_UNDERFLOW = int(DataInFlag.UNDERFLOW)
_PADDING = (b"", b"\0\0\0", b"\0\0", b"\0")

PDUS_PER_BATCH = 512  # the most PDUs that fit into one sendmsg; encoding them takes 1 ms

_pack_data_in = DataIn.LAYOUT.pack
_pack_response = ScsiResponse.LAYOUT.pack
# The layout that Data-In and SCSI Response share if the status is GOOD: opcode and flags, lengths,
# task tag, transfer tag, StatSN, ExpCmdSN and MaxCmdSN.
_pack_success = Struct(">II8xIIIII12x").pack
_DATA_WITH_STATUS = _DATA_IN << 24 | (FINAL | DataInFlag.STATUS) << 16
_GOOD = _SCSI_RESPONSE << 24 | FINAL << 16


_DataInPdu = tuple[bytes, memoryview]
_Residual = tuple[int, int]  # flag and count


class LongAnswer:
    """A response of more than `PDUS_PER_BATCH` PDUs, and the buffers queued `behind` it.

    Its sequence numbers are assigned immediately, but each part is encoded only after the previous
    one has been sent.
    """

    __slots__ = ("behind", "data", "pdus", "pdus_left")

    def __init__(self, data: memoryview, pdus: Iterator[_DataInPdu], pdus_left: int) -> None:
        self.data = data
        self.pdus = pdus
        self.pdus_left = pdus_left
        self.behind: list[Buffer] = []


class ResponseWriter:
    """The PDUs that one connection sends. Lengths are bytes.

    The owner sends `outgoing`. When that is empty and `long_answers` is not, it calls `refill`.
    """

    __slots__ = (
        "_tail",
        "commands",
        "data_digest",
        "header_digest",
        "is_traced",
        "long_answers",
        "max_burst_length",
        "max_segment_length",
        "observer",
        "outgoing",
        "single_length",
        "stat_sn",
        "window",
    )

    def __init__(self, stat_sn: int) -> None:
        self.stat_sn = stat_sn
        self.window = CommandWindow(0, 1)
        self.commands: dict[int, Command] = {}  # the session's table; a response removes its entry
        self.outgoing: list[Buffer] = []
        self.long_answers: list[LongAnswer] = []
        self._tail = self.outgoing  # where the next PDU goes: behind the last long response, if any
        self.header_digest = False
        self.data_digest: Callable[..., bytes] | None = None  # the digest function, if negotiated
        self.observer = Observer()
        self.is_traced = False  # whether the observer is also told of successful commands
        self.limit_lengths(8192, 262144)

    def corrupt_next_data(self) -> bool:
        """Send a wrong digest with the next data (fault injection).

        Returns False if data digests are off.
        """
        if self.data_digest is None:
            return False

        def wrong_digest(*parts: Buffer) -> bytes:
            self.data_digest = digest
            return bytes(byte ^ 0xFF for byte in digest(*parts))

        self.data_digest = wrong_digest
        return True

    def limit_lengths(self, max_segment_length: int, max_burst_length: int) -> None:
        """Set the initiator's MaxRecvDataSegmentLength, and MaxBurstLength."""
        self.max_segment_length = max_segment_length
        self.max_burst_length = max_burst_length
        self.single_length = min(max_segment_length, max_burst_length)

    def next_stat_sn(self) -> int:
        """Take the next StatSN, for a PDU that has a status."""
        stat_sn = self.stat_sn
        self.stat_sn = (stat_sn + 1) & SERIAL_MASK
        return stat_sn

    def queue(self, pdu: TargetPdu, data: Buffer = b"") -> None:
        """Add a PDU, with the command window and its length filled in."""
        self._queue(pdu, data)
        self.observer.pdu_sent(pdu, data)

    def queue_r2t(self, r2t: ReadyToTransfer) -> None:
        """Add an R2T, which carries the next StatSN without consuming it."""
        r2t.stat_sn = self.stat_sn
        r2t.exp_cmd_sn = self.window.expected
        r2t.max_cmd_sn = self.window.max_cmd_sn
        self._append(r2t.pack(), b"")

    def reject(self, reason: RejectReason, header: bytes, detail: str | None = None) -> None:
        """Add a Reject for the PDU with this header (section 11.17). `detail` is not sent."""
        self._queue(Reject(reason=reason, stat_sn=self.next_stat_sn()), header)
        self.observer.pdu_rejected(reason, header, detail)

    def _queue(self, pdu: TargetPdu, data: Buffer) -> None:
        pdu.exp_cmd_sn = self.window.expected
        pdu.max_cmd_sn = self.window.max_cmd_sn
        pdu.lengths = len(data)
        self._append(pdu.pack(), data)

    def _append(self, header: bytes, data: Buffer) -> None:
        outgoing = self._tail
        outgoing.append(header)
        if self.header_digest:
            outgoing.append(digest(header))
        length = len(data)
        if length:
            outgoing.append(data)
            padding = _PADDING[length & 3]
            if padding:
                outgoing.append(padding)
            data_digest = self.data_digest
            if data_digest is not None:
                outgoing.append(data_digest(data, padding))

    def respond(
        self,
        command: Command,
        status: int,
        data: Buffer | None = None,
        sense: bytes = b"",
        data_out_length: int | None = None,
        data_in_length: int | None = None,
    ) -> None:
        """Queue the data-in and status of a SCSI command.

        `data_out_length` and `data_in_length` are the lengths that the CDB specifies. They default
        to the expected length and to the length of `data`.
        """
        expected = command.expected_length if command.flags & _READ else 0
        if data and status == 0 and data_in_length is None and len(data) == expected:
            self.succeed(command, data)
            return
        if status or self.is_traced:
            self.observer.command_ended(command, status, sense, min(len(data or b""), expected))
        self.commands.pop(command.itt, None)
        self.window.complete(command.credit)
        if data and expected and status == 0:
            requested = len(data) if data_in_length is None else data_in_length
            self._send_data_in(command, data, expected, _residual(expected, requested))
            return
        self._send_response(command, status, data, sense, expected, data_out_length, data_in_length)

    def succeed(self, command: Command, data: Buffer = b"") -> None:
        """Queue GOOD for a command that transferred exactly the expected length.

        For a read, `data` is all of its data. It usually fits into one PDU, along with the status.
        """
        if self.is_traced:
            self.observer.command_ended(command, 0, b"", len(data))
        self.commands.pop(command.itt, None)
        window = self.window
        limit = window.limit = (window.limit + command.credit) & SERIAL_MASK
        length = len(data)
        if length > self.single_length:
            self._send_data_in(command, data, length, (0, 0))
            return
        stat_sn = self.stat_sn
        self.stat_sn = (stat_sn + 1) & SERIAL_MASK
        header = _pack_success(
            _DATA_WITH_STATUS if length else _GOOD,
            length,
            command.itt,
            RESERVED_TAG if length else 0,
            stat_sn,
            window.expected,
            (limit - 1) & SERIAL_MASK,
        )
        if self.header_digest or self.data_digest is not None or length & 3:
            self._append(header, data)
        elif length:
            self._tail.extend((header, data))
        else:
            self._tail.append(header)

    def _send_response(
        self,
        command: Command,
        status: int,
        data: Buffer | None,
        sense: bytes,
        expected: int,
        data_out_length: int | None,
        data_in_length: int | None,
    ) -> None:
        """Add Data-In PDUs without status if there is data, then a SCSI Response."""
        requested = data_in_length or 0
        exp_data_sn = 0
        if data:
            requested = requested or len(data)
            if expected:
                exp_data_sn = self._send_data_in(command, data, expected, None)
        if command.flags & _WRITE:
            expected = command.expected_length
            requested = expected if data_out_length is None else data_out_length
            if command.transfer is not None:
                exp_data_sn = command.transfer.next_r2t_sn
        flags, residual = _residual(expected, requested)
        window = self.window
        segment = len(sense).to_bytes(2, "big") + sense if sense else b""
        header = _pack_response(
            _SCSI_RESPONSE,
            FINAL | flags,
            0,
            status,
            len(segment),
            command.itt,
            0,
            self.next_stat_sn(),
            window.expected,
            (window.limit - 1) & SERIAL_MASK,
            exp_data_sn,
            0,
            residual,
        )
        self._append(header, segment)

    def _send_data_in(
        self, command: Command, data: Buffer, expected: int, residual: _Residual | None
    ) -> int:
        """Add Data-In PDUs, and return how many.

        If `residual` is given, the last PDU carries it along with GOOD status (section 11.7.3).
        """
        taken = memoryview(data)[:expected]
        window = self.window
        pdus = _data_in_pdus(
            taken,
            (self.max_segment_length, self.max_burst_length),
            command.itt,
            (window.expected, (window.limit - 1) & SERIAL_MASK),
            (self.next_stat_sn(), *residual) if residual is not None else None,
        )
        bursts, rest = divmod(len(taken), self.max_burst_length)
        segment = self.max_segment_length
        count = bursts * -(-self.max_burst_length // segment) + -(-rest // segment)
        if count > PDUS_PER_BATCH:
            answer = LongAnswer(taken, pdus, count)
            self.long_answers.append(answer)
            self._tail = answer.behind
        else:
            for header, piece in pdus:
                self._append(header, piece)
        return count

    def refill(self) -> None:
        """Add the next PDUs of the first long response to `outgoing`, which must be empty."""
        answer = self.long_answers[0]
        last, self._tail = self._tail, self.outgoing
        for header, piece in islice(answer.pdus, PDUS_PER_BATCH):
            self._append(header, piece)
        self._tail = last
        answer.pdus_left -= PDUS_PER_BATCH
        if answer.pdus_left <= 0:
            del self.long_answers[0]
            self.outgoing += answer.behind
            if not self.long_answers:
                self._tail = self.outgoing

    def unsent_length(self) -> int:
        """Return approximately how many bytes are waiting to be sent."""
        length = sum(map(len, self.outgoing))
        for answer in self.long_answers:
            length += len(answer.data) + sum(map(len, answer.behind))
        return length


def _data_in_pdus(
    data: memoryview,
    limits: tuple[int, int],
    itt: int,
    command_window: tuple[int, int],
    status: tuple[int, int, int] | None,
) -> Iterator[_DataInPdu]:
    """Yield the header and data of each Data-In PDU of a command.

    `limits` are the maximum lengths of segment and burst, `command_window` ExpCmdSN and MaxCmdSN.
    `status` is for the last PDU: StatSN, residual flag and count.
    """
    segment_length, burst_length = limits
    end = len(data)
    burst_end = min(burst_length, end)
    offset = data_sn = 0
    while offset < end:
        following = min(offset + segment_length, burst_end)
        flags = FINAL if following == burst_end else 0
        stat_sn = residual = 0
        if status is not None and following == end:
            stat_sn, residual_flag, residual = status
            flags |= DataInFlag.STATUS | residual_flag
        header = _pack_data_in(
            _DATA_IN,
            flags,
            0,
            following - offset,
            0,
            itt,
            RESERVED_TAG,
            stat_sn,
            *command_window,
            data_sn,
            offset,
            residual,
        )
        yield header, data[offset:following]
        if following == burst_end:
            burst_end = min(burst_end + burst_length, end)
        offset = following
        data_sn += 1


def _residual(expected: int, requested: int) -> _Residual:
    """Return flag and count of the residual (section 11.4.5)."""
    if requested < expected:
        return _UNDERFLOW, expected - requested
    if requested > expected:
        return _OVERFLOW, requested - expected
    return 0, 0
