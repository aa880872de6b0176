"""A session that logs in and numbers its requests as Microsoft's iSCSI initiator does.

The facts come from two of Wireshark's sample captures, which recorded Windows Server 2003 in
January 2005: `iscsi-scsi-10TB-data-device.zip` (the disk capture) and `iscsi-scsi-data-cdrom.zip`
(the CD capture). The recorded target reports some wrong residuals, so the session checks each
response against RFC 7143 instead of the captures.
"""

from dataclasses import dataclass
from typing import Any

from pyiscsi_target.iscsi.constants import FINAL, IMMEDIATE, CommandFlag, DataInFlag, Opcode
from pyiscsi_target.iscsi.pdu import (
    DataIn,
    LoginRequest,
    LoginResponse,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    ReadyToTransfer,
    ScsiCommand,
    ScsiResponse,
    TextRequest,
    TextResponse,
)
from pyiscsi_target.iscsi.text import Pairs, decode_pairs, encode_pairs
from tests.support.protocol.pdus import frame
from tests.support.protocol.peer import Peer
from tests.support.servers.server import TARGET

# These are the same in all three logins: frames 1 and 3 of the disk capture, and frames 1, 3, 9 and
# 11 of the CD capture.
INITIATOR = "iqn.1991-05.com.microsoft:win2003s"
ISID = bytes.fromhex("400001370000")
CID = 1
LOGIN_ITT = 1
LOGIN_CMD_SN = 1
SECURITY_TO_OPERATIONAL = 0x81  # T, CSG and NSG
OPERATIONAL_TO_FULL_FEATURE = 0x87

# Frame 3 of the CD capture
DISCOVERY_KEYS = {
    "HeaderDigest": "None",
    "DataDigest": "None",
    "ErrorRecoveryLevel": "0",
    "MaxRecvDataSegmentLength": "65536",
    "DefaultTime2Wait": "5",
    "DefaultTime2Retain": "5",
}

# Frame 3 of the disk capture, and frame 11 of the CD capture
NORMAL_KEYS = {
    "HeaderDigest": "None",
    "DataDigest": "None",
    "ErrorRecoveryLevel": "0",
    "InitialR2T": "No",
    "ImmediateData": "Yes",
    "MaxRecvDataSegmentLength": "65536",
    "MaxBurstLength": "262144",
    "FirstBurstLength": "65536",
    "MaxConnections": "4",
    "DataPDUInOrder": "Yes",
    "DataSequenceInOrder": "Yes",
    "DefaultTime2Wait": "5",
    "DefaultTime2Retain": "5",
}

SIMPLE, HEAD_OF_QUEUE = 1, 3  # task attributes
GOOD, CHECK_CONDITION, RESERVATION_CONFLICT = 0x00, 0x02, 0x18
ILLEGAL_REQUEST, UNIT_ATTENTION = 0x05, 0x06
_UNDERFLOW, _OVERFLOW = 0x02, 0x04

# The additional sense codes of unit attentions after which the drivers in
# github.com/microsoft/Windows-driver-samples retry. ClassInterpretSenseInfo also retries after the
# low-space warning, which a disk reports if it is much larger than the free space.
RETRIED_BY_MSDSM = (0x29, 0x2A, 0x3F)  # DsmpShouldRetryPassThroughRequest
RETRIED_BY_CLASSPNP = (*RETRIED_BY_MSDSM, 0x38)
_RETRIES = 4  # the default for I/O, according to classpnp's ClassPnpStartDevice
_READ_CAPACITY_RETRIES = 1  # classpnp's NUM_DRIVECAPACITY_RETRIES


@dataclass(frozen=True)
class Response:
    """The outcome of a SCSI command."""

    status: int
    data: bytes
    sense: tuple[int, int, int] | None = None  # the sense key, ASC and ASCQ

    def is_attention(self, codes: tuple[int, ...]) -> bool:
        """Whether this is a unit attention with one of these additional sense codes."""
        if self.sense is None:
            return False
        key, code, _ = self.sense
        return key == UNIT_ATTENTION and code in codes


class WindowsSession:
    """One session, which sends one request at a time."""

    def __init__(self, peer: Peer, initiator: str = INITIATOR, isid: bytes = ISID) -> None:
        self.peer = peer
        self.initiator = initiator
        self.isid = isid
        self.security_keys: dict[str, str] = {}  # the server's keys in each stage
        self.operational_keys: dict[str, str] = {}
        # The recorded target declined immediate data, so all recorded writes wait for an R2T.
        self.sends_immediate_data = False
        self.retried_attentions: tuple[int, ...] = RETRIED_BY_CLASSPNP

    async def log_in(self, target: str | None = TARGET) -> None:
        """Log in with one request for each stage. A `target` of None means discovery."""
        if target is None:
            session_keys = {"SessionType": "Discovery"}
            offer = DISCOVERY_KEYS
        else:
            session_keys = {"SessionType": "Normal", "TargetName": target}
            offer = NORMAL_KEYS
        first_keys = {"InitiatorName": self.initiator, **session_keys, "AuthMethod": "None"}
        first, self.security_keys = await self._login_stage(SECURITY_TO_OPERATIONAL, first_keys)
        last, self.operational_keys = await self._login_stage(OPERATIONAL_TO_FULL_FEATURE, offer)
        assert first.tsih == 0
        assert last.tsih != 0
        assert last.stat_sn == first.stat_sn + 1
        # Windows continues with the target's ExpCmdSN (frames 4 and 5 of the CD capture).
        self.peer.cmd_sn = last.exp_cmd_sn
        self.sends_immediate_data = self.operational_keys.get("ImmediateData") == "Yes"

    async def _login_stage(
        self, flags: int, keys: dict[str, str]
    ) -> tuple[LoginResponse, dict[str, str]]:
        request = LoginRequest(
            flags=flags,
            isid=self.isid,
            itt=LOGIN_ITT,
            cid=CID,
            cmd_sn=LOGIN_CMD_SN,
            exp_stat_sn=self.peer.exp_stat_sn,
        )
        await self.peer.send(frame(request, encode_pairs(list(keys.items()))))
        response, text = await self.peer.receive()
        assert isinstance(response, LoginResponse)
        assert response.status == 0
        assert response.flags == flags
        assert response.isid == self.isid
        assert response.itt == LOGIN_ITT
        assert response.exp_cmd_sn == LOGIN_CMD_SN
        return response, dict(decode_pairs(text))

    async def send_targets(self) -> Pairs:
        """List all targets, as in frame 5 of the CD capture."""
        request = TextRequest()
        await self._send_numbered(request, encode_pairs([("SendTargets", "All")]))
        response, text = await self.peer.receive()
        assert isinstance(response, TextResponse)
        assert response.flags == FINAL
        self._check_numbers(request, response)
        return decode_pairs(text)

    async def log_out(self) -> None:
        """Close the session, as in frames 7 and 2363 of the CD capture."""
        request = LogoutRequest(Opcode.LOGOUT_REQUEST | IMMEDIATE, cid=CID)
        await self._send_numbered(request)
        response, _ = await self.peer.receive()
        assert isinstance(response, LogoutResponse)
        assert response.response == 0
        self._check_numbers(request, response)
        await self.peer.wait_closed()

    async def _send_numbered(self, request: Any, data: bytes = b"") -> None:
        """Send a request. After the login, every recorded request has its CmdSN as its tag."""
        assert self.peer.cmd_sn <= self.peer.max_cmd_sn
        request.itt = self.peer.cmd_sn
        request.cmd_sn = self.peer.cmd_sn
        request.exp_stat_sn = self.peer.exp_stat_sn
        if not request.opcode & IMMEDIATE:
            self.peer.cmd_sn += 1
        await self.peer.send(frame(request, data))

    def _check_numbers(self, request: Any, response: Any) -> None:
        assert response.itt == request.itt
        assert response.stat_sn == request.exp_stat_sn
        assert response.exp_cmd_sn == self.peer.cmd_sn

    async def send_once(
        self,
        cdb: bytes,
        read_bytes: int = 0,
        *,
        data: bytes = b"",
        lun: int = 0,
        attribute: int = SIMPLE,
    ) -> Response:
        """Send a SCSI command, and check the numbering and the residual of its response."""
        request = ScsiCommand(
            flags=FINAL | attribute,
            lun=lun << 48,
            expected_data_transfer_length=read_bytes or len(data),
            cdb=cdb.ljust(16, b"\0"),
        )
        if read_bytes:
            request.flags |= CommandFlag.READ
        if data:
            request.flags |= CommandFlag.WRITE
        immediate_bytes = 0
        if self.sends_immediate_data:
            immediate_bytes = int(self.operational_keys["FirstBurstLength"])
        await self._send_numbered(request, data[:immediate_bytes])

        last_pdu, segment, received = await self._transfer(data)
        self._check_numbers(request, last_pdu)
        if last_pdu.status == CHECK_CONDITION:
            sense = segment[2:]
            return Response(last_pdu.status, received, (sense[2] & 0x0F, sense[12], sense[13]))
        if last_pdu.status == GOOD:
            missing_bytes = read_bytes - len(received)
            assert last_pdu.residual == missing_bytes
            assert bool(last_pdu.flags & _UNDERFLOW) == bool(missing_bytes)
            assert not last_pdu.flags & _OVERFLOW
        return Response(last_pdu.status, received)

    async def _transfer(self, data: bytes) -> tuple[Any, bytes, bytes]:
        """Transfer a command's data. Return the last PDU, its segment and the Data-In."""
        received = b""
        while True:
            pdu, segment = await self.peer.receive()
            assert len(segment) <= int(NORMAL_KEYS["MaxRecvDataSegmentLength"])
            if isinstance(pdu, ReadyToTransfer):
                assert pdu.desired_length <= int(self.operational_keys["MaxBurstLength"])
                await self.peer.send(self.peer.data_out(pdu, data))
            elif isinstance(pdu, NopIn):
                await self.peer.answer_ping(pdu)
            elif isinstance(pdu, DataIn):
                assert pdu.buffer_offset == len(received)
                received += segment
                if pdu.flags & DataInFlag.STATUS:
                    return pdu, segment, received
            else:
                assert isinstance(pdu, ScsiResponse), pdu
                return pdu, segment, received

    async def send(self, cdb: bytes, read_bytes: int = 0, **options: Any) -> Response:
        """Like `send_once`, but retry as Windows does."""
        is_read_capacity = cdb.startswith((b"\x25", b"\x9e\x10"))
        retries = _READ_CAPACITY_RETRIES if is_read_capacity else _RETRIES
        for _ in range(1 + retries):
            response = await self.send_once(cdb, read_bytes, **options)
            if not response.is_attention(self.retried_attentions):
                break
        return response

    async def run(self, cdb: bytes, read_bytes: int = 0, **options: Any) -> bytes:
        """Like `send`, for a command that must succeed. Return its data."""
        response = await self.send(cdb, read_bytes, **options)
        assert response.status == GOOD, f"{cdb.hex(' ')}: {response}"
        return response.data
