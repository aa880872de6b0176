"""An initiator that sends exactly what a test specifies, over a real socket.

Use it for what the package's client never sends: invalid, incomplete or badly timed PDUs. Some
methods only build a request with its tag and CmdSN, and `send` sends it, so that a test decides
which PDUs arrive together. Nothing is received until the test asks for it.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator, Mapping
from typing import Any, Self

from pyiscsi_target.client import LoginRefused, Portal
from pyiscsi_target.iscsi.constants import (
    BHS_LENGTH,
    FINAL,
    IMMEDIATE,
    RESERVED_TAG,
    TRANSIT,
    CommandFlag,
    DataInFlag,
    LogoutReason,
    Opcode,
    Stage,
    TaskManagement,
)
from pyiscsi_target.iscsi.pdu import (
    AsyncMessage,
    DataIn,
    DataOut,
    LoginRequest,
    LoginResponse,
    LogoutRequest,
    NopIn,
    NopOut,
    ReadyToTransfer,
    ScsiCommand,
    TaskManagementRequest,
    TextRequest,
    decode,
    stage_flags,
)
from pyiscsi_target.iscsi.text import Pairs, decode_pairs, encode_pairs
from pyiscsi_target.storage.base import Buffer
from tests.support.protocol.pdus import frame
from tests.support.servers.server import TARGET

INITIATOR = "iqn.2026-11.example.test:host"
ISID = bytes.fromhex("400001370000")
SEGMENT_LENGTH = 262144  # bytes of a Data-Out's data segment
PATIENCE_S = 10.0  # the timeout for anything that must happen
_POLL_S = 0.005

PREFERRED_KEYS = {
    "HeaderDigest": "None",
    "DataDigest": "None",
    "InitialR2T": "No",
    "ImmediateData": "Yes",
    "MaxBurstLength": "1048576",
    "FirstBurstLength": "262144",
    "MaxRecvDataSegmentLength": "262144",
    "MaxOutstandingR2T": "1",
    "ErrorRecoveryLevel": "0",
    "MaxConnections": "1",
    "DefaultTime2Wait": "2",
    "DefaultTime2Retain": "0",
    "DataPDUInOrder": "Yes",
    "DataSequenceInOrder": "Yes",
}

Address = tuple[str, int]


class Completion:
    """The response to a request: its last PDU, and all data that was received for it."""

    def __init__(self, pdu: Any, data: bytes) -> None:
        self.pdu = pdu
        self.data = data

    @property
    def status(self) -> int:
        status: int = self.pdu.status
        return status

    @property
    def asc(self) -> tuple[int, int]:
        """The additional sense code and qualifier, from sense data in fixed format."""
        return self.data[2 + 12], self.data[2 + 13]

    @property
    def must_retry(self) -> bool:
        """Whether the response is the unit attention that the server sends in place of BUSY."""
        return self.status == 2 and (self.data[2 + 2] & 0x0F, *self.asc) == (0x06, 0x04, 0x01)


class Peer:
    """One connection, with at most one session."""

    def __init__(self, connection: socket.socket, address: Address) -> None:
        self.socket = connection
        self.address = address
        self.initiator = INITIATOR  # the name and ISID of its logins
        self.isid = ISID
        self.sent_bytes = 0
        self.cmd_sn = 1
        self.exp_stat_sn = 0
        self.max_cmd_sn = 0
        self.tsih = 0
        self.answers_pings = True
        self.pings: list[NopIn] = []
        self.messages: list[AsyncMessage] = []
        self.r2ts: list[ReadyToTransfer] = []
        self.finished: list[int] = []  # task tags in completion order
        self._loop = asyncio.get_running_loop()
        self._tag = 0
        self._writes: dict[int, memoryview] = {}  # served when R2Ts ask for it
        self._data_in: dict[int, bytearray] = {}
        self._done: dict[int, Completion] = {}

    @classmethod
    async def connect(
        cls, address: Address, *, source: str | None = None, receive_buffer: int | None = None
    ) -> Self:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        connection = socket.socket(family, socket.SOCK_STREAM)
        try:
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if receive_buffer is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
            if source is not None:
                connection.bind((source, 0))
            await asyncio.get_running_loop().sock_connect(connection, address)
        except BaseException:
            connection.close()
            raise
        return cls(connection, address)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    def reset(self) -> None:
        """Close with RST, like a host that crashed."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    # Bytes

    async def send(self, *pdus: bytes) -> None:
        async with asyncio.timeout(PATIENCE_S):
            await self._loop.sock_sendall(self.socket, b"".join(pdus))
        self.sent_bytes += sum(map(len, pdus))

    def send_now(self, *pdus: bytes) -> None:
        """Send without yielding to the event loop, so that the server reads it all together."""
        data = b"".join(pdus)
        assert self.socket.send(data) == len(data)

    async def receive(self) -> tuple[Any, bytes]:
        """Receive a PDU. Return its header and data segment."""
        header = await self._receive_exactly(BHS_LENGTH)
        pdu: Any = decode(header)
        length = pdu.lengths & 0xFFFFFF
        data = await self._receive_exactly(length + 3 & ~3) if length else b""
        is_ping = isinstance(pdu, NopIn) and pdu.itt == RESERVED_TAG
        has_status = not isinstance(pdu, DataIn | ReadyToTransfer) or pdu.flags & DataInFlag.STATUS
        if has_status and not is_ping:
            self.exp_stat_sn = pdu.stat_sn + 1
        self.max_cmd_sn = pdu.max_cmd_sn
        return pdu, data[:length]

    async def _receive_exactly(self, length: int) -> bytes:
        received = bytearray()
        async with asyncio.timeout(PATIENCE_S):
            while len(received) < length:
                piece = await self._loop.sock_recv(self.socket, length - len(received))
                if not piece:
                    raise ConnectionError("the target closed the connection")
                received += piece
        return bytes(received)

    async def skip(self, length: int) -> None:
        """Read this number of bytes and ignore them."""
        await self._receive_exactly(length)

    async def wait_closed(self) -> None:
        """Read until the server closes the connection."""
        with contextlib.suppress(ConnectionError):
            async with asyncio.timeout(PATIENCE_S):
                while await self._loop.sock_recv(self.socket, 65536):
                    pass

    async def send_what_fits(self, *pdus: bytes, patience: int = 200) -> int:
        """Send until the server stops reading. Return how many bytes were sent."""
        data = memoryview(b"".join(pdus))
        sent = refused = 0
        while sent < len(data) and refused < patience:
            try:
                sent += self.socket.send(data[sent:])
                refused = 0
            except BlockingIOError:
                refused += 1
                await asyncio.sleep(0.001)
        self.sent_bytes += sent
        return sent

    async def send_and_close(self, *pdus: bytes) -> None:
        """Send everything and close, while reading until the server closes the connection."""

        async def send() -> None:
            with contextlib.suppress(OSError):  # the server may close after the first PDU
                await self.send(*pdus)
                self.socket.shutdown(socket.SHUT_WR)

        await asyncio.gather(send(), self.wait_closed())
        self.close()

    # Login

    async def log_in(self, target: str | None = TARGET, **options: Any) -> Self:
        """Log in with one request, which takes the options of `login_request`.

        Raises LoginRefused.
        """
        response, _ = await self.login_exchange(target, **options)
        if response.status:
            raise LoginRefused(Portal(*self.address), response.status)
        self.tsih = response.tsih
        return self

    async def login_exchange(
        self, target: str | None = TARGET, **options: Any
    ) -> tuple[LoginResponse, bytes]:
        """Send one Login Request. Return the response, whatever its status is, and its text."""
        await self.send(self.login_request(target, **options))
        response, data = await self.receive()
        assert isinstance(response, LoginResponse)
        return response, data

    def login_request(
        self,
        target: str | None = TARGET,
        *,
        initiator: str | None = None,
        isid: bytes | None = None,
        keys: Mapping[str, str] | None = None,
        **fields: int,
    ) -> bytes:
        """Return a Login Request that goes from the operational stage to full feature phase.

        A `target` of None means discovery. `keys` override PREFERRED_KEYS.
        """
        pairs = [("InitiatorName", initiator or self.initiator)]
        if target is None:
            pairs += [("SessionType", "Discovery")]
        else:
            pairs += [("SessionType", "Normal"), ("TargetName", target)]
            pairs += {**PREFERRED_KEYS, **(keys or {})}.items()
        flags = TRANSIT | stage_flags(Stage.OPERATIONAL, Stage.FULL_FEATURE)
        request = LoginRequest(flags=flags, isid=isid or self.isid, cmd_sn=self.cmd_sn, **fields)
        return frame(request, encode_pairs(pairs))

    # Build requests, for `send` or `send_now`

    def next_tag(self) -> int:
        self._tag += 1
        return self._tag

    def scsi(
        self,
        cdb: bytes,
        *,
        read_bytes: int = 0,
        data: Buffer = b"",
        immediate_bytes: int = 0,
        lun: int = 0,
        attribute: int = 1,
        serve: bool = True,
        immediate: bool = False,
    ) -> tuple[int, bytes]:
        """Make a SCSI command. Return its tag and bytes.

        With `serve`, `receive_one` answers the R2Ts for `data`. Otherwise they wait in `r2ts`.
        """
        tag = self.next_tag()
        flags = FINAL | attribute
        flags |= CommandFlag.READ if read_bytes else 0
        flags |= CommandFlag.WRITE if len(data) else 0
        command = ScsiCommand(
            Opcode.SCSI_COMMAND | (IMMEDIATE if immediate else 0),
            flags,
            lun=lun << 48,
            itt=tag,
            expected_data_transfer_length=read_bytes or len(data),
            cmd_sn=self.cmd_sn,
            exp_stat_sn=self.exp_stat_sn,
            cdb=cdb.ljust(16, b"\0"),
        )
        if not immediate:
            self.cmd_sn += 1
        if serve:
            self._writes[tag] = memoryview(data)
        self._data_in[tag] = bytearray()
        return tag, frame(command, bytes(data[:immediate_bytes]))

    def data_out(self, r2t: ReadyToTransfer, data: Buffer) -> bytes:
        """Make the Data-Out PDUs that an R2T asks for."""
        end = r2t.buffer_offset + r2t.desired_length
        pdus = []
        for number, offset in enumerate(range(r2t.buffer_offset, end, SEGMENT_LENGTH)):
            following = min(offset + SEGMENT_LENGTH, end)
            header = DataOut(
                flags=FINAL if following == end else 0,
                lun=r2t.lun,
                itt=r2t.itt,
                ttt=r2t.ttt,
                exp_stat_sn=self.exp_stat_sn,
                data_sn=number,
                buffer_offset=offset,
            )
            pdus.append(frame(header, bytes(memoryview(data)[offset:following])))
        return b"".join(pdus)

    def management(
        self, function: TaskManagement, *, lun: int = 0, tag: int = RESERVED_TAG
    ) -> tuple[int, bytes]:
        """Make an immediate task management request. Return its tag and bytes."""
        itt = self.next_tag()
        opcode = Opcode.TASK_MANAGEMENT_REQUEST | IMMEDIATE
        request = TaskManagementRequest(opcode, FINAL | function, lun=lun << 48, itt=itt)
        request.referenced_task_tag = tag
        request.cmd_sn = request.ref_cmd_sn = self.cmd_sn
        request.exp_stat_sn = self.exp_stat_sn
        return itt, frame(request)

    def nop_out(self, data: bytes = b"") -> tuple[int, bytes]:
        itt = self.next_tag()
        opcode = Opcode.NOP_OUT | IMMEDIATE
        return itt, frame(NopOut(opcode, itt=itt, cmd_sn=self.cmd_sn), data)

    def text(self, pairs: Pairs) -> tuple[int, bytes]:
        itt = self.next_tag()
        request = TextRequest(itt=itt, cmd_sn=self.cmd_sn, exp_stat_sn=self.exp_stat_sn)
        self.cmd_sn += 1
        return itt, frame(request, encode_pairs(pairs))

    def logout_request(
        self, reason: LogoutReason = LogoutReason.CLOSE_SESSION
    ) -> tuple[int, bytes]:
        itt = self.next_tag()
        opcode = Opcode.LOGOUT_REQUEST | IMMEDIATE
        return itt, frame(LogoutRequest(opcode, FINAL | reason, itt=itt, cmd_sn=self.cmd_sn))

    # Send requests and wait for the response

    async def finish(self, tag: int) -> Completion:
        """Receive PDUs, and answer R2Ts and pings, until the request `tag` has completed."""
        while tag not in self._done:
            await self.receive_one()
        return self._done.pop(tag)

    async def receive_one(self) -> Any:
        """Receive one PDU, and react as an initiator does. Return the PDU."""
        pdu, data = await self.receive()
        match pdu:
            case DataIn():
                self._data_in[pdu.itt] += data
                if pdu.flags & DataInFlag.STATUS:
                    self._end(pdu, bytes(self._data_in.pop(pdu.itt)))
            case ReadyToTransfer():
                if pdu.itt in self._writes:
                    await self.send(self.data_out(pdu, self._writes[pdu.itt]))
                else:
                    self.r2ts.append(pdu)
            case AsyncMessage():
                self.messages.append(pdu)
            case NopIn() if pdu.ttt != RESERVED_TAG:
                self.pings.append(pdu)
                if self.answers_pings:
                    await self.answer_ping(pdu)
            case _:
                self._end(pdu, data)
        return pdu

    async def take_all(self) -> None:
        """Receive PDUs until the server closes the connection."""
        with contextlib.suppress(ConnectionError):
            while True:
                await self.receive_one()

    @contextlib.asynccontextmanager
    async def responding(self) -> AsyncIterator[None]:
        """Receive PDUs during the block, and so answer pings like a host that is running.

        The block may send, but must not receive.
        """
        has_ended = asyncio.Event()

        async def respond() -> None:
            with contextlib.suppress(ConnectionError):
                while not has_ended.is_set():  # cancelling could interrupt it within a PDU
                    try:
                        self.socket.recv(1, socket.MSG_PEEK)
                    except BlockingIOError:
                        await asyncio.sleep(_POLL_S)
                    else:
                        await self.receive_one()

        responses = asyncio.create_task(respond())
        try:
            yield
        finally:
            has_ended.set()
            await responses

    def _end(self, pdu: Any, data: bytes) -> None:
        self.finished.append(pdu.itt)
        self._done[pdu.itt] = Completion(pdu, data)

    async def answer_ping(self, ping: NopIn) -> None:
        opcode = Opcode.NOP_OUT | IMMEDIATE
        await self.send(frame(NopOut(opcode, lun=ping.lun, ttt=ping.ttt, cmd_sn=self.cmd_sn)))

    async def command(self, cdb: bytes, **more: Any) -> Completion:
        tag, pdu = self.scsi(cdb, **more)
        await self.send(pdu)
        return await self.finish(tag)

    async def ready(self, *, lun: int = 0) -> Self:
        """Send TEST UNIT READY until it is GOOD, which clears the unit attentions."""
        while (await self.command(bytes(6), lun=lun)).status:
            pass
        return self

    async def r2t(self) -> ReadyToTransfer:
        """Wait for an R2T of a command that was made without `serve`."""
        while not self.r2ts:
            await self.receive_one()
        return self.r2ts.pop(0)

    async def manage(
        self, function: TaskManagement, *, lun: int = 0, tag: int = RESERVED_TAG
    ) -> int:
        """Send a task management request. Return the response."""
        itt, pdu = self.management(function, lun=lun, tag=tag)
        await self.send(pdu)
        response: int = (await self.finish(itt)).pdu.response
        return response

    async def discover(self, what: str = "All") -> Pairs:
        itt, pdu = self.text([("SendTargets", what)])
        await self.send(pdu)
        return decode_pairs((await self.finish(itt)).data)

    async def log_out(self) -> None:
        itt, pdu = self.logout_request()
        await self.send(pdu)
        await self.finish(itt)
        await self.wait_closed()
        self.close()
