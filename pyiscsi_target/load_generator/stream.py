"""A stream of READs and WRITEs of one size, at little CPU time each.

The initiator's engine builds several objects for a command and copies its data, which takes longer
than a fast target needs to execute it. A stream packs each command in one call, and only counts the
data that it reads. It shares the engine's framing and sequence numbers, and leaves all other PDUs,
such as pings, to the engine. Like the engine, it does no I/O.
"""

from collections.abc import Callable
from math import floor
from random import randbytes, random
from struct import Struct

from ..client import BadAnswer, Result, cdbs
from ..client.lun import encode_lun
from ..iscsi.constants import FINAL, SERIAL_MASK, CommandFlag, DataInFlag, Opcode
from ..iscsi.digest import digest
from ..iscsi.initiator.connection import InitiatorConnection, sense_in
from ..iscsi.pdu import ReadyToTransfer
from ..iscsi.text import ProtocolError
from ..scsi.task import TaskAttribute
from .workloads import DiskInfo, Latencies, Load

# A SCSI Command (RFC 7143 section 11.3): the 16 bytes before the task tag, the tag, the length,
# CmdSN, ExpStatSN, and the LBA between the other parts of the CDB.
_COMMAND = Struct(">16sIIII2sQ6s")
_COMMAND_START = Struct(">BB2xIQ")  # opcode, flags, length of the immediate data, LUN
# The fields that SCSI Response and Data-In share (sections 11.4 and 11.7), and the Buffer Offset.
_RESPONSE = Struct(">BBBB12xI4xIII4xI")
_TAG_MASK = (1 << 30) - 1  # task tags wrap around before they reach the reserved tag
_DATA_IN = int(Opcode.DATA_IN)
_SCSI_RESPONSE = int(Opcode.SCSI_RESPONSE)
_HAS_STATUS = int(DataInFlag.STATUS)
_HAS_RESIDUAL = DataInFlag.OVERFLOW | DataInFlag.UNDERFLOW


class CommandStream:
    """The commands of one workload, in a session without other commands.

    `on_failure` receives the name and the result of a command that failed, which is not counted.
    """

    def __init__(
        self,
        engine: InitiatorConnection,
        disk: DiskInfo,
        load: Load,
        on_failure: Callable[[str, Result], None],
    ) -> None:
        self.latencies = Latencies()
        # When each command in flight was sent, by task tag, oldest first.
        self.sent_ns: dict[int, int] = {}
        self.received_ns = 0  # when the latest bytes arrived; set by the caller
        # The bytes received so far for each unfinished READ, by task tag.
        self._partly_read: dict[int, int] = {}
        self._write_tags: set[int] = set()  # of the WRITEs in flight
        self._sent_count = 0
        self._writer = engine.writer
        self._load = load
        self._on_failure = on_failure
        self._lun = encode_lun(disk.lun)
        self._blocks = load.block_bytes // disk.block_size
        self._positions = disk.range_bytes // load.block_bytes
        self._data = memoryview(randbytes(load.block_bytes) if load.writes else b"")
        self._inline, self._unsolicited_end = engine.unsolicited(len(self._data))
        flags = TaskAttribute.SIMPLE | CommandFlag.WRITE
        if self._inline == self._unsolicited_end:
            flags |= FINAL
        start = _COMMAND_START.pack(Opcode.SCSI_COMMAND, flags, self._inline, self._lun)
        cdb = cdbs.write_16(0, self._blocks, fua=load.fua)
        self._write_template = start, cdb[:2], cdb[10:]
        flags = TaskAttribute.SIMPLE | CommandFlag.READ | FINAL
        start = _COMMAND_START.pack(Opcode.SCSI_COMMAND, flags, 0, self._lun)
        cdb = cdbs.read_16(0, self._blocks)
        self._read_template = start, cdb[:2], cdb[10:]
        self._immediate_data = bytes(self._data[: self._inline]) + bytes(-self._inline % 4)
        if engine.parameters.data_digest:
            self._immediate_data += digest(self._immediate_data)

    def submit(self, now_ns: int) -> None:
        """Queue as many commands as the queue depth and the command window allow."""
        writer = self._writer
        size = self._load.block_bytes
        read_share = self._load.read_percent / 100
        has_header_digest = writer.parameters.header_digest
        cmd_sn = writer.cmd_sn
        window_end = (writer.max_cmd_sn + 1) & SERIAL_MASK
        while len(self.sent_ns) < self._load.depth and cmd_sn != window_end:
            if self._load.sequential:
                lba = self._sent_count % self._positions * self._blocks
            else:
                lba = floor(random() * self._positions) * self._blocks
            itt = self._sent_count & _TAG_MASK
            self._sent_count += 1
            self.sent_ns[itt] = now_ns
            is_write = self._load.writes and random() >= read_share
            start, before, after = self._write_template if is_write else self._read_template
            header = _COMMAND.pack(start, itt, size, cmd_sn, writer.exp_stat_sn, before, lba, after)
            writer.cmd_sn = cmd_sn = (cmd_sn + 1) & SERIAL_MASK
            writer.outgoing.append(header)
            if has_header_digest:
                writer.outgoing.append(digest(header))
            if not is_write:
                continue
            self._write_tags.add(itt)
            if self._inline:
                writer.outgoing.append(self._immediate_data)
            if self._inline < self._unsolicited_end:
                writer.send_data(itt, self._data, self._inline, self._unsolicited_end)

    def take(self, memory: memoryview, position: int, data: memoryview) -> bool:
        """Handle a PDU if it belongs to one of this stream's commands, and return whether it did.

        Raises BadAnswer and ProtocolError.
        """
        header = _RESPONSE.unpack_from(memory, position)
        opcode, flags, response, status, itt, stat_sn, exp_cmd_sn, max_cmd_sn, offset = header
        if itt not in self.sent_ns:
            return False
        writer = self._writer
        writer.move_window(exp_cmd_sn, max_cmd_sn)
        read_bytes = self._partly_read.pop(itt, 0)
        if opcode == _DATA_IN:
            if offset != read_bytes:
                raise ProtocolError("Data-In with a wrong Buffer Offset")
            read_bytes += len(data)
            if not flags & _HAS_STATUS:
                self._partly_read[itt] = read_bytes
                return True
        elif opcode != _SCSI_RESPONSE:
            if opcode != Opcode.R2T:
                return False
            writer.answer_r2t(ReadyToTransfer.unpack(memory, position), self._data, self._lun)
            return True

        writer.exp_stat_sn = (stat_sn + 1) & SERIAL_MASK
        sent_ns = self.sent_ns.pop(itt)
        if itt in self._write_tags:
            self._write_tags.remove(itt)
            name, read_length = "WRITE(16)", 0
        else:
            name, read_length = "READ(16)", self._load.block_bytes
        if status or response:
            sense = sense_in(data) if opcode == _SCSI_RESPONSE else b""
            self._on_failure(name, Result(status, raw_sense=sense, response=response))
        elif read_bytes != read_length or flags & _HAS_RESIDUAL:
            size = self._load.block_bytes
            raise BadAnswer(f"{name}: the target did not transfer exactly {size} bytes")
        else:
            self.latencies.add(self.received_ns - sent_ns)
        return True
