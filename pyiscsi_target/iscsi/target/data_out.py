"""Receiving the data of a write (RFC 7143 sections 4.2.5.2, 11.3, 11.7 and 11.8).

An initiator may send the first part of the data unsolicited. The target requests the rest with R2T
(Ready To Transfer) PDUs:

    initiator                                            target
    SCSI Command, 400 KiB expected, with immediate data
    Data-Out  Data-Out ... F                             unsolicited, up to FirstBurstLength
                                                         R2T  TTT=7, 256 KiB
    Data-Out  Data-Out ... F   TTT=7                     solicited, up to MaxBurstLength
                                                         R2T  TTT=8, the rest
    Data-Out ... F             TTT=8
                                                         SCSI Response

ImmediateData and InitialR2T decide what is allowed before the first R2T. Each row of Data-Out PDUs
is a sequence: DataSN counts its PDUs, and the F bit marks the last one.

The target always negotiates DataPDUInOrder=Yes and DataSequenceInOrder=Yes, so the data arrives in
order. It is never assembled: the data of a command is a list of pieces, which are written as they
are (`pwritev`). If all data came with the command, it is written directly from the receive buffer.

After an abort, the target does not wait for data that it has solicited, although section 4.2.3.3
requires that for aborted task sets. By default, Linux initiators do not send such data (FastAbort),
so a LUN reset would time out. The target discards the command immediately, and ignores Data-Out
PDUs for its tag.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator
from itertools import count
from struct import Struct

from ..constants import FINAL, RESERVED_TAG, SERIAL_MASK, AhsType, CommandFlag, RejectReason
from ..keys import Parameters
from ..pdu import ReadyToTransfer
from ..text import ProtocolError

# The limit on a connection's bytes that have been solicited but not yet received.
SOLICITED_LENGTH_MAX = 16 * 1024 * 1024

_request_numbers = count()


class Command:
    """A SCSI command from an initiator. As an event, it has all its data and can be executed."""

    __slots__ = (
        "aborted",
        "cdb",
        "cid",
        "cmd_sn",
        "credit",
        "data",
        "expected_length",
        "fenced_from",
        "flags",
        "itt",
        "lun",
        "rejection",
        "task",
        "transfer",
    )

    def __init__(
        self,
        itt: int,
        lun: int,
        cdb: bytes,
        flags: int,
        expected_length: int,
        cmd_sn: int,
        cid: int = 0,
    ) -> None:
        self.itt = itt
        self.lun = lun
        self.cdb = cdb
        self.flags = flags
        self.expected_length = expected_length  # Expected Data Transfer Length, in bytes
        self.cmd_sn = cmd_sn
        self.cid = cid  # the connection that carries the data and status (section 4.2.5.1)
        self.credit = 1  # what the response adds to MaxCmdSN; 0 for an immediate command
        # The pieces of the data-out. Without a `transfer`, they are views of the receive buffer,
        # which are valid until the round ends.
        self.data: list[memoryview | bytes] = []
        self.transfer: Transfer | None = None
        self.rejection = b""  # sense data, if its data violates the negotiated keys
        self.aborted = False
        self.task: object = None  # for the owner: the SCSI task that executes it
        self.fenced_from: Collection[object] = ()  # for the owner: disks that it must not write to

    @property
    def attribute(self) -> int:
        """The task attribute (section 11.3.1)."""
        return self.flags & 7


def extended_cdb(ahs: bytes) -> bytes:
    """Return the bytes of a CDB after its first 16 (section 11.2.2.3). Raises ProtocolError."""
    offset, extension = 0, b""
    while offset < len(ahs):
        length = int.from_bytes(ahs[offset : offset + 2], "big")
        if offset + 3 + length > len(ahs) or length < 1:
            raise ProtocolError("AHSLength is wrong", RejectReason.INVALID_PDU_FIELD)
        if ahs[offset + 2] == AhsType.EXTENDED_CDB:
            extension += ahs[offset + 4 : offset + 3 + length]
        offset += (3 + length + 3) & ~3
    return extension


class DataSequence:
    """An unfinished sequence of Data-Out PDUs: an unsolicited burst, or the reply to an R2T."""

    __slots__ = ("data_sn", "end", "number", "ttt")

    def __init__(self, ttt: int, end: int) -> None:
        self.ttt = ttt
        self.end = end  # buffer offset; the data of this sequence ends here at the latest
        self.data_sn = 0
        self.number = next(_request_numbers)  # orders the sequences of different commands by age


class Transfer:
    """The data-out of a command that needs more than its immediate data. Lengths are bytes."""

    __slots__ = (
        "answer",
        "next_r2t_sn",
        "outstanding",
        "received",
        "sequences",
        "solicited",
        "wanted",
    )

    def __init__(self, immediate_length: int, unsolicited_end: int) -> None:
        self.received = immediate_length
        self.solicited = immediate_length  # the end offset of the last sequence
        self.outstanding = 0  # solicited by R2Ts and not yet received
        self.wanted: int | None = None  # how much the CDB requires; set by `solicit`
        self.next_r2t_sn = 0
        self.answer: Callable[[], None] | None = None  # sends the response once no sequence is open
        self.sequences: list[DataSequence] = []
        if unsolicited_end > immediate_length:
            self.sequences.append(DataSequence(RESERVED_TAG, unsolicited_end))
            self.solicited = unsolicited_end

    @property
    def complete(self) -> bool:
        """Whether the command has all its data."""
        if self.wanted is None or self.answer is not None:
            return False
        return not self.sequences and self.received >= self.wanted

    @property
    def expects_data(self) -> bool:
        """Whether the initiator must send data now."""
        return bool(self.sequences) and self.answer is None

    def next_sequence(self, parameters: Parameters, ttt: int) -> tuple[int, int] | None:
        """Begin the next solicited sequence. Return its offset and length, None if it must wait."""
        unsolicited_open = bool(self.sequences) and self.sequences[0].ttt == RESERVED_TAG
        if self.wanted is None or self.answer is not None:
            return None
        if unsolicited_open or self.solicited >= self.wanted:
            return None
        if len(self.sequences) >= parameters.max_outstanding_r2t:
            return None
        offset = self.solicited
        length = min(self.wanted - offset, parameters.max_burst_length)
        self.solicited = offset + length
        self.sequences.append(DataSequence(ttt, self.solicited))
        return offset, length

    def in_sequence(self, data_sn: int) -> bool:
        """Return whether no Data-Out PDU is missing before this one (section 7.9)."""
        return not self.sequences or self.sequences[0].data_sn == data_sn

    def discard(self, flags: int) -> None:
        """Count a Data-Out PDU of a command that has failed: only its F bit matters."""
        if flags & FINAL and self.sequences:
            del self.sequences[0]

    def receive(self, ttt: int, flags: int, offset: int, length: int) -> None:
        """Count a Data-Out PDU. Raises ProtocolError if it is not the next one."""
        sequence = self.sequences[0] if self.sequences else None
        if sequence is None or sequence.ttt != ttt:
            raise ProtocolError("Data-Out that no R2T has asked for")
        if offset != self.received or offset + length > sequence.end:
            raise ProtocolError("Data-Out with a wrong Buffer Offset or too much data")
        sequence.data_sn = (sequence.data_sn + 1) & SERIAL_MASK
        self.received += length
        if flags & FINAL:
            self._close(sequence)
        elif self.received == sequence.end:
            raise ProtocolError("the last Data-Out of a sequence has no F bit")

    def _close(self, sequence: DataSequence) -> None:
        """End a sequence. Only unsolicited data may end early (section 11.7.1)."""
        if sequence.ttt == RESERVED_TAG:
            self.solicited = self.received
        elif self.received < sequence.end:
            raise ProtocolError("Data-Out with less data than the R2T has asked for")
        del self.sequences[0]


class TransferQueue:
    """The commands that are waiting for an R2T, with a limit on the solicited data."""

    __slots__ = ("_next_ttt", "_outstanding", "_waiting")

    def __init__(self) -> None:
        self._waiting: deque[Command] = deque()
        self._outstanding = 0
        self._next_ttt = 0

    def new_ttt(self) -> int:
        """Return an unused Target Transfer Tag."""
        ttt = self._next_ttt
        self._next_ttt = (ttt + 1) % RESERVED_TAG
        return ttt

    def add(self, command: Command) -> None:
        """Queue a command for its next R2Ts."""
        if command not in self._waiting:
            self._waiting.append(command)

    def arrived(self, transfer: Transfer, length: int) -> None:
        """Stop counting solicited data as outstanding, because it has arrived or never will."""
        self._outstanding -= length
        transfer.outstanding -= length

    def remove(self, command: Command) -> None:
        """Remove a command that has ended, even if some of its data has not arrived."""
        if command.transfer is not None:
            self.arrived(command.transfer, command.transfer.outstanding)
        if command in self._waiting:
            self._waiting.remove(command)

    def due(self, parameters: Parameters) -> Iterator[ReadyToTransfer]:
        """Yield the R2Ts that may be sent now, in the order of `add`."""
        while self._waiting and self._outstanding < SOLICITED_LENGTH_MAX:
            command = self._waiting[0]
            transfer = command.transfer
            assert transfer is not None
            sequence = transfer.next_sequence(parameters, self._next_ttt)
            if sequence is None:
                self._waiting.popleft()
                continue
            offset, length = sequence
            self._outstanding += length
            transfer.outstanding += length
            yield ReadyToTransfer(
                lun=command.lun,
                itt=command.itt,
                ttt=self.new_ttt(),
                r2t_sn=transfer.next_r2t_sn,
                buffer_offset=offset,
                desired_length=length,
            )
            transfer.next_r2t_sn += 1


# Sense data for errors of the transport (section 11.4.7.2), in fixed format: response code, sense
# key, additional length, ASC and ASCQ.
_SENSE = Struct(">BxB4xB4xBB4x")


def _fixed_sense(sense_key: int, asc: int, ascq: int) -> bytes:
    return _SENSE.pack(0x70, sense_key, 10, asc, ascq)


ABORTED_COMMAND = 0x0B
ILLEGAL_REQUEST = 0x05
UNEXPECTED_UNSOLICITED_DATA = _fixed_sense(ABORTED_COMMAND, 0x0C, 0x0C)
INCORRECT_AMOUNT_OF_DATA = _fixed_sense(ABORTED_COMMAND, 0x0C, 0x0D)
PROTOCOL_SERVICE_CRC_ERROR = _fixed_sense(ABORTED_COMMAND, 0x47, 0x05)
COMMAND_CLEARED = _fixed_sense(ABORTED_COMMAND, 0x47, 0x7F)
INVALID_FIELD_IN_COMMAND_IU = _fixed_sense(ILLEGAL_REQUEST, 0x0E, 0x03)


def accept_data(command: Command, data: memoryview | None, parameters: Parameters) -> bytes:
    """Add the immediate data of a command, and its `transfer` if more must follow.

    Return sense data if the command must fail, otherwise b"".
    """
    expected = command.expected_length
    length = len(data) if data is not None else 0
    if not command.flags & CommandFlag.WRITE:
        return UNEXPECTED_UNSOLICITED_DATA if length else b""
    refusal = refuse_data(command, length, parameters)
    unsolicited_end = 0
    if not command.flags & FINAL:
        unsolicited_end = min(expected, parameters.first_burst_length)
    if unsolicited_end > length or (length < expected and not refusal):
        command.transfer = Transfer(length, unsolicited_end)
    if data is not None and not refusal:
        command.data.append(data if command.transfer is None else bytes(data))
    return refusal


def refuse_data(command: Command, length: int, parameters: Parameters) -> bytes:
    """Return sense data if a write violates what was negotiated, otherwise b"".

    `length` is the length of the immediate data (sections 11.3 and 13.10 to 13.14).
    """
    if command.flags & CommandFlag.READ:
        return INVALID_FIELD_IN_COMMAND_IU  # bidirectional commands are not supported
    if length and not parameters.immediate_data:
        return UNEXPECTED_UNSOLICITED_DATA
    if parameters.initial_r2t and not command.flags & FINAL:
        return UNEXPECTED_UNSOLICITED_DATA
    if length > min(command.expected_length, parameters.first_burst_length):
        return INCORRECT_AMOUNT_OF_DATA
    return b""
