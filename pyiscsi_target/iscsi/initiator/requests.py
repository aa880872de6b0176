"""The PDUs that an initiator sends: requests, and data for R2Ts (RFC 7143 section 4.2.2).

This is the counterpart of `target.responses`. A request waits here until its CmdSN is within the
command window (see `command_window`). `outgoing` collects the buffers without concatenating them.
"""

from collections import deque
from collections.abc import Callable

from ..command_window import serial_distance
from ..constants import FINAL, IMMEDIATE, RESERVED_TAG, SERIAL_MASK, Opcode
from ..digest import digest
from ..keys import Parameters
from ..pdu import (
    DataOut,
    LogoutRequest,
    NopOut,
    Pdu,
    ReadyToTransfer,
    ScsiCommand,
    TargetPdu,
    TaskManagementRequest,
    TextRequest,
)
from ..target.responses import Buffer
from ..text import ProtocolError

NumberedRequest = ScsiCommand | TaskManagementRequest | TextRequest | LogoutRequest | NopOut

# If serial number A is at least this far ahead of B, then A is in fact the older one (RFC 1982).
_HALF = 1 << 31


def _nothing() -> None:
    pass


class RequestWriter:
    """The outgoing PDUs of one connection, and its sequence numbers."""

    __slots__ = (
        "_waiting",
        "cmd_sn",
        "digests",
        "exp_cmd_sn",
        "exp_stat_sn",
        "max_cmd_sn",
        "outgoing",
        "parameters",
    )

    def __init__(self, first_cmd_sn: int, parameters: Parameters) -> None:
        self.parameters = parameters
        self.digests = False  # whether the negotiated digests are in use: not during the login
        self.cmd_sn = self.exp_cmd_sn = self.max_cmd_sn = first_cmd_sn
        self.exp_stat_sn = 0
        self.outgoing: list[Buffer] = []
        self._waiting: deque[tuple[NumberedRequest, Buffer, bytes, Callable[[], None]]] = deque()

    def queue(self, header: Pdu, data: Buffer = b"", ahs: bytes = b"") -> None:
        """Add a PDU: header, data, padding and digests (section 11.2)."""
        head = header.pack() + ahs
        self.outgoing.append(head)
        if self.digests and self.parameters.header_digest:
            self.outgoing.append(digest(head))
        if not len(data):
            return
        padding = bytes(-len(data) % 4)
        self.outgoing += [data, padding] if padding else [data]
        if self.digests and self.parameters.data_digest:
            self.outgoing.append(digest(data, padding))

    def request(
        self,
        header: NumberedRequest,
        data: Buffer = b"",
        ahs: bytes = b"",
        then: Callable[[], None] = _nothing,
    ) -> None:
        """Send a request, now or when the command window allows it.

        `then` is called right after that, to send the request's unsolicited data.
        """
        if header.opcode & IMMEDIATE:
            self._number(header, data, ahs)
            then()
            return
        self._waiting.append((header, data, ahs, then))
        self._send_waiting()

    def is_waiting(self, itt: int) -> bool:
        """Whether a request still waits for the command window."""
        return any(header.itt == itt for header, *_ in self._waiting)

    def withdraw(self, itt: int) -> None:
        """Do not send a request if it still waits for the command window."""
        self._waiting = deque(item for item in self._waiting if item[0].itt != itt)

    def _send_waiting(self) -> None:
        while self._waiting and serial_distance(self.max_cmd_sn, self.cmd_sn) < _HALF:
            header, data, ahs, then = self._waiting.popleft()
            self._number(header, data, ahs)
            self.cmd_sn = (self.cmd_sn + 1) & SERIAL_MASK
            then()

    def _number(self, header: NumberedRequest, data: Buffer, ahs: bytes) -> None:
        header.cmd_sn = self.cmd_sn
        header.exp_stat_sn = self.exp_stat_sn
        header.lengths = (len(ahs) // 4) << 24 | len(data)
        self.queue(header, data, ahs)

    def send_data(
        self,
        itt: int,
        data: memoryview,
        offset: int,
        end: int,
        lun: int = 0,
        ttt: int = RESERVED_TAG,
    ) -> None:
        """Send `data` from `offset` to `end` as one sequence of Data-Out PDUs (section 11.7)."""
        data_sn = 0
        while offset < end:
            following = min(offset + self.parameters.max_send_data_segment_length, end)
            header = DataOut(
                Opcode.DATA_OUT,
                FINAL if following == end else 0,
                following - offset,
                lun,
                itt,
                ttt,
                self.exp_stat_sn,
                data_sn,
                offset,
            )
            self.queue(header, data[offset:following])
            offset = following
            data_sn += 1

    def answer_r2t(self, r2t: ReadyToTransfer, data: memoryview, lun: int) -> None:
        """Send the part of a command's `data` that an R2T asks for. Raises ProtocolError."""
        end = r2t.buffer_offset + r2t.desired_length
        if not 0 < r2t.desired_length <= self.parameters.max_burst_length:
            raise ProtocolError("R2T for no data, or for more than MaxBurstLength")
        if end > len(data):
            raise ProtocolError("R2T for more data than the command has")
        self.send_data(r2t.itt, data, r2t.buffer_offset, end, lun, r2t.ttt)

    def acknowledge(self, pdu: TargetPdu, *, has_status: bool = True) -> None:
        """Check a PDU's StatSN, and update the command window from it (section 4.2.2).

        A PDU without status carries the next StatSN but does not advance it. Raises ProtocolError.
        """
        if pdu.stat_sn != self.exp_stat_sn:
            raise ProtocolError(f"StatSN is {pdu.stat_sn} instead of {self.exp_stat_sn}")
        if has_status:
            self.exp_stat_sn = (self.exp_stat_sn + 1) & SERIAL_MASK
        self.move_window(pdu.exp_cmd_sn, pdu.max_cmd_sn)

    def move_window(self, exp_cmd_sn: int, max_cmd_sn: int) -> None:
        """Update the command window, unless the values are stale."""
        # `serial_distance` is inlined, because this runs for every PDU.
        if ((max_cmd_sn + 1 - exp_cmd_sn) & SERIAL_MASK) >= _HALF:
            return  # MaxCmdSN is below ExpCmdSN - 1: ignore both (section 4.2.2.1)
        if ((exp_cmd_sn - self.exp_cmd_sn) & SERIAL_MASK) < _HALF:
            self.exp_cmd_sn = exp_cmd_sn
        if ((max_cmd_sn - self.max_cmd_sn) & SERIAL_MASK) < _HALF:
            self.max_cmd_sn = max_cmd_sn
        if self._waiting:
            self._send_waiting()
