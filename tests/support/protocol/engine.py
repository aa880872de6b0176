"""The iSCSI engines without sockets: a target with a small disk, and initiators for it.

`Target` uses a `TargetConnection` as the server does. `Pair` connects it with the package's
`InitiatorConnection`. `EnginePeer` sends the target any PDU and returns the decoded answers. For a
real server, `peer.Peer` does that.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Protocol

from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.iscsi.constants import (
    IMMEDIATE,
    TRANSIT,
    LoginStatus,
    TaskManagement,
    TaskManagementResponse,
)
from pyiscsi_target.iscsi.framing import BufferPool
from pyiscsi_target.iscsi.initiator.connection import InitiatorConnection
from pyiscsi_target.iscsi.initiator.events import InitiatorEvent
from pyiscsi_target.iscsi.initiator.login import InitiatorSettings
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import LoginRequest, LoginResponse, Pdu, stage_flags
from pyiscsi_target.iscsi.target.connection import TargetConnection
from pyiscsi_target.iscsi.target.data_out import Command
from pyiscsi_target.iscsi.target.events import (
    ConnectionFailed,
    Event,
    LoginFailed,
    LogoutRequested,
    SessionRequested,
    TaskManagementRequested,
    TransferRequested,
)
from pyiscsi_target.iscsi.target.login import LoginError, LoginOptions
from pyiscsi_target.iscsi.target.responses import Buffer, LongAnswer
from pyiscsi_target.iscsi.target.session import TargetSession
from pyiscsi_target.iscsi.text import ProtocolError, decode_pairs, encode_pairs
from tests.support.protocol.pdus import Answer, decode_stream, frame

TARGET_NAME = "iqn.2026-11.lab.example:disk"
INITIATOR_NAME = "iqn.2026-11.lab.example:host"
ISID = bytes.fromhex("400001370000")
TSIH = 0x1234
BLOCK_LENGTH = 512
GOOD = 0
CHECK_CONDITION = 2
INVALID_OPCODE_SENSE = bytes.fromhex("70000500000000" + "0a" + "00000000" + "2000" + "00000000")

TEST_UNIT_READY = bytes(6)


def read_10(lba: int, blocks: int) -> bytes:
    return b"\x28\x00" + lba.to_bytes(4, "big") + b"\x00" + blocks.to_bytes(2, "big") + b"\x00"


def write_10(lba: int, blocks: int) -> bytes:
    return b"\x2a" + read_10(lba, blocks)[1:]


class Randomness:
    """A seeded random source: each call returns new bytes, and each run the same sequence."""

    def __init__(self, seed: int = 1) -> None:
        self._state = seed

    def __call__(self, length: int) -> bytes:
        self._state = (self._state * 6364136223846793005 + 1442695040888963407) % (1 << 64)
        return self._state.to_bytes(8, "big")[:length].ljust(length, b"\x5a")


def _as_list(credentials: Credentials | None) -> tuple[Credentials, ...]:
    return (credentials,) if credentials else ()


@dataclass
class Policy:
    """A login policy with one target. `refusals` maps denied initiators to a login status."""

    limits: Limits = field(default_factory=Limits)
    credentials: Credentials | None = None
    discovery_credentials: Credentials | None = None
    alias: str | None = None
    portal_group_tag: int = 1
    queue_depth: int = 128
    targets: dict[str, list[str]] = field(
        default_factory=lambda: {TARGET_NAME: ["127.0.0.1:3260,1"]}
    )
    refusals: dict[str, LoginStatus] = field(default_factory=dict)
    held: bool = False

    def discovery_options(self, initiator_name: str) -> LoginOptions:
        return LoginOptions(None, self.limits, credentials=_as_list(self.discovery_credentials))

    def target_options(self, initiator_name: str, target_name: str) -> LoginOptions:
        if status := self.refusals.get(initiator_name):
            raise LoginError(status, "refused by the test")
        if target_name not in self.targets:
            raise LoginError(LoginStatus.NOT_FOUND, "no such target")
        return LoginOptions(
            target_name,
            self.limits,
            self.portal_group_tag,
            self.alias,
            self.queue_depth,
            _as_list(self.credentials),
            self.held,
        )

    def send_targets(
        self, initiator_name: str, target_name: str | None
    ) -> list[tuple[str, list[str]]]:
        names = self.targets if target_name is None else {target_name} & self.targets.keys()
        return [(name, self.targets[name]) for name in names]

    def why_no_targets(self, initiator_name: str) -> str:
        return "there is no such target"


@dataclass
class Disk:
    """A disk that supports READ(10) and WRITE(10).

    If set, `asks` overrides how much data-out a CDB needs.
    """

    content: bytearray = field(default_factory=lambda: bytearray(4096 * BLOCK_LENGTH))
    asks: Callable[[Command], int | None] | None = None

    def wanted(self, command: Command) -> int | None:
        """Return the length of the data-out that the CDB needs, or None to reject the command."""
        if self.asks is not None:
            return self.asks(command)
        return self._length(command) if command.cdb[0] == 0x2A else None

    def execute(self, command: Command) -> dict[str, Any]:
        offset = int.from_bytes(command.cdb[2:6], "big") * BLOCK_LENGTH
        if command.cdb[0] == 0x00:
            return {"status": GOOD}
        if command.cdb[0] == 0x28:
            data = bytes(self.content[offset : offset + self._length(command)])
            return {"status": GOOD, "data": data}
        if command.cdb[0] == 0x2A:
            written = b"".join(command.data)[: self._length(command)]
            self.content[offset : offset + len(written)] = written
            return {"status": GOOD, "data_out_length": self._length(command)}
        return {"status": CHECK_CONDITION, "sense": INVALID_OPCODE_SENSE, "data_out_length": 0}

    @staticmethod
    def _length(command: Command) -> int:
        return int.from_bytes(command.cdb[7:9], "big") * BLOCK_LENGTH


class Sender(Protocol):
    """A `TargetConnection` or its `ResponseWriter`."""

    outgoing: list[Buffer]
    long_answers: list[LongAnswer]

    @property
    def refill(self) -> Callable[[], None]: ...


def take_all(sender: Sender) -> bytes:
    """Take all bytes that are ready to be sent."""
    data = b"".join(sender.outgoing)
    sender.outgoing.clear()
    while sender.long_answers:
        sender.refill()
        data += b"".join(sender.outgoing)
        sender.outgoing.clear()
    return data


class Target:
    """The target's side of a connection. `events` has every event so far.

    With `held`, commands wait in `commands` until `answer`. `session_error` refuses the session of
    a login. `manage` returns the response to a task management request, or None for no response.
    """

    def __init__(self, policy: Policy | None = None, disk: Disk | None = None) -> None:
        self.disk = disk or Disk()
        pool = BufferPool(512 * 1024, keep=1)
        self.connection = TargetConnection(policy or Policy(), Randomness(), pool)
        self.closed = False
        self.events: list[Event] = []
        self.commands: list[Command] = []
        self.held = False
        self.session_error: ProtocolError | None = None
        self.manage: Callable[[TaskManagementRequested], int | None] = self._manage

    def feed(self, data: bytes, chunk_length: int | None = None) -> bytes:
        """Receive `data`, in pieces of `chunk_length`. Return what the target sends."""
        step = chunk_length or len(data) or 1
        for start in range(0, len(data), step):
            self._feed_piece(memoryview(data)[start : start + step])
        return self.sent()

    def _feed_piece(self, piece: memoryview) -> None:
        connection = self.connection
        while len(piece) and not self.closed:
            room = connection.writable()
            length = min(len(room), len(piece))
            room[:length] = piece[:length]
            for event in connection.receive(length):
                self._handle(event)
            while connection.unread and not self.closed:
                for event in connection.receive(0):
                    self._handle(event)
            connection.settle()
            piece = piece[length:]

    def sent(self) -> bytes:
        """Return the bytes that the target has to send now."""
        return take_all(self.connection)

    def _handle(self, event: Event) -> None:
        self.events.append(event)
        match event:
            case LoginFailed() | ConnectionFailed():
                self.closed = True
            case LogoutRequested():
                self.connection.accept_logout(event)
                self.closed = True
            case SessionRequested():
                self._open_session(event)
            case TransferRequested(command) if not command.aborted:
                self._solicit(command)
            case TaskManagementRequested():
                if (response := self.manage(event)) is not None:
                    self.connection.task_management_response(event, response)
            case Command(aborted=False):
                self._execute(event)
            case _:
                pass

    def _open_session(self, event: SessionRequested) -> None:
        if self.session_error is not None:
            self._handle(self.connection.refuse_session(self.session_error))
        else:
            self.connection.accept_session(
                event.login_result.tsih or TSIH, TargetSession(event.login_result.parameters)
            )

    def _solicit(self, command: Command) -> None:
        wanted = self.disk.wanted(command)
        if wanted is None:
            self.connection.respond(
                command, CHECK_CONDITION, sense=INVALID_OPCODE_SENSE, data_out_length=0
            )
        elif (complete := self.connection.solicit(command, wanted)) is not None:
            self._execute(complete)

    def _execute(self, command: Command) -> None:
        if self.held:
            self.commands.append(command)
        else:
            self.connection.respond(command, **self.disk.execute(command))

    def answer(self, command: Command) -> bytes:
        """Execute a held command. Return what the target sends for it."""
        self.commands.remove(command)
        self.connection.respond(command, **self.disk.execute(command))
        return self.sent()

    def _manage(self, request: TaskManagementRequested) -> int:
        """Abort the commands that the engine says the request covers, on any LUN."""
        affected = [*filter(self.connection.session.is_outstanding, request.commands)]
        if request.function == TaskManagement.ABORT_TASK and not affected:
            return TaskManagementResponse.TASK_DOES_NOT_EXIST
        for command in affected:
            self.connection.drop(command)
        self.connection.send_r2ts()
        self.commands = [each for each in self.commands if not each.aborted]
        return TaskManagementResponse.FUNCTION_COMPLETE


def feed(initiator: InitiatorConnection, data: bytes) -> list[InitiatorEvent]:
    """Let an initiator's engine receive `data`, and return the events."""
    events: list[InitiatorEvent] = []
    while data and not initiator.closed:
        room = initiator.writable()
        length = min(len(room), len(data))
        room[:length] = data[:length]
        events += initiator.receive(length)
        data = data[length:]
    return events


class Pair:
    """The package's initiator engine, connected to a `Target`."""

    def __init__(
        self, settings: InitiatorSettings, target: Target | None = None, chunk_length: int = 0
    ) -> None:
        self.initiator = InitiatorConnection(settings, Randomness(2))
        self.target = target or Target()
        self.chunk_length = chunk_length or None

    def run(self) -> list[InitiatorEvent]:
        """Deliver until neither side sends anything more. Return the initiator's events."""
        events: list[InitiatorEvent] = []
        sent = self.target.sent()
        while True:
            events += self._deliver(sent)
            request = b"".join(self.initiator.take_outgoing())
            sent = self.target.feed(request, self.chunk_length)
            if not request and not sent:
                return events

    def _deliver(self, data: bytes) -> list[InitiatorEvent]:
        step = self.chunk_length or len(data) or 1
        events: list[InitiatorEvent] = []
        for start in range(0, len(data), step):
            events += feed(self.initiator, data[start : start + step])
        return events

    def log_in(self) -> list[InitiatorEvent]:
        self.initiator.begin()
        return self.run()


class EnginePeer:
    """Sends a `Target` exactly the PDUs that a test builds. `request` assigns their CmdSN."""

    def __init__(self, target: Target | None = None) -> None:
        self.target = target or Target()
        self.cmd_sn = 1
        self.exp_stat_sn = 0
        self.itt = 0
        self.digests = {"header_digest": False, "data_digest": False}

    @property
    def closed(self) -> bool:
        return self.target.closed

    def send(self, pdu: Pdu, data: bytes = b"", ahs: bytes = b"") -> list[Answer]:
        """Send one PDU without changing it. Return the answers."""
        return self.send_bytes(frame(pdu, data, ahs, **self.digests))

    def send_bytes(self, data: bytes) -> list[Answer]:
        return decode_stream(self.target.feed(data), **self.digests)

    def request(self, pdu: Any, data: bytes = b"", ahs: bytes = b"") -> list[Answer]:
        """Send a request with the next CmdSN. Return the answers."""
        pdu.cmd_sn = self.cmd_sn
        if not pdu.opcode & IMMEDIATE:
            self.cmd_sn += 1
        return self.send(pdu, data, ahs)

    def login(
        self,
        pairs: Iterable[tuple[str, str]] = (),
        flags: int = TRANSIT | stage_flags(1, 3),
        **fields: Any,
    ) -> Answer:
        """Send one Login Request. Return the only answer."""
        header: dict[str, Any] = {"isid": ISID, "cmd_sn": self.cmd_sn, **fields}
        (answer,) = self.send(LoginRequest(flags=flags, **header), encode_pairs(list(pairs)))
        return answer

    def log_in(self, *keys: tuple[str, str], **fields: Any) -> LoginResponse:
        """Log in with one request, which has these operational keys."""
        response, data = self.login([*names(), *keys], **fields)
        assert isinstance(response, LoginResponse)
        assert response.status == 0, hex(response.status)
        self.answers = dict(decode_pairs(data))
        for name, field_name in (("HeaderDigest", "header_digest"), ("DataDigest", "data_digest")):
            self.digests[field_name] = self.answers.get(name) == "CRC32C"
        self.exp_stat_sn = response.stat_sn + 1
        return response


def bytes_from(peer: EnginePeer, pdu: Pdu, data: bytes = b"") -> bytes:
    """Encode a PDU with the digests of the peer's session."""
    return frame(pdu, data, b"", **peer.digests)


def names(
    target_name: str = TARGET_NAME, initiator_name: str = INITIATOR_NAME
) -> list[tuple[str, str]]:
    """Return the first keys of every login to a target."""
    return [
        ("InitiatorName", initiator_name),
        ("SessionType", "Normal"),
        ("TargetName", target_name),
    ]


DISCOVERY_NAMES = [("InitiatorName", INITIATOR_NAME), ("SessionType", "Discovery")]
