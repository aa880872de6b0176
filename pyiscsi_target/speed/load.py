"""One load on a disk: random reads or writes of one size, with a number of them in flight.

It has a connection and a blocking socket of its own. With asyncio, which the package's client uses,
each command would cost this side more time than a fast target needs for it.
"""

import random
import secrets
import socket
import time
from dataclasses import dataclass, field

from ..client import (
    CommandFailed,
    ConnectionLost,
    Initiator,
    LoginRefused,
    Portal,
    ProtocolViolated,
    Result,
)
from ..client.cdbs import read_16, test_unit_ready, write_16
from ..client.lun import encode_lun
from ..iscsi.initiator.connection import InitiatorConnection
from ..iscsi.initiator.events import (
    CommandFinished,
    InitiatorEvent,
    LoginFailed,
    LoginFinished,
    TargetFailed,
)
from .latencies import Latencies

_ATTENTIONS_MAXIMUM = 64


@dataclass(frozen=True, slots=True)
class Load:
    """`depth` commands of `block_bytes` bytes each are in flight."""

    title: str
    block_bytes: int
    depth: int
    writes: bool = False


LOADS = (
    Load("4 KiB random read, 1 in flight", 4096, 1),
    Load("4 KiB random read, 32 in flight", 4096, 32),
    Load("64 KiB random read, 8 in flight", 65536, 8),
    Load("1 MiB random read, 4 in flight", 1 << 20, 4),
    Load("4 KiB random write, 1 in flight", 4096, 1, writes=True),
    Load("4 KiB random write, 32 in flight", 4096, 32, writes=True),
    Load("1 MiB random write, 4 in flight", 1 << 20, 4, writes=True),
)


@dataclass(frozen=True, slots=True)
class DiskPlace:
    """Where a disk is, and as whom to log in."""

    portal: Portal
    target: str
    lun: int
    block_size: int
    size_bytes: int
    initiator: Initiator


@dataclass(slots=True)
class Measured:
    """What a load has moved, in one or more runs."""

    took_s: float = 0.0
    latencies: Latencies = field(default_factory=Latencies)

    @property
    def per_second(self) -> float:
        return self.latencies.count / self.took_s


def run(disk: DiskPlace, load: Load, seconds: float, timeout_s: float) -> Measured:
    """Keep the load on the disk for some time. Blocking.

    Raises LoginRefused, ConnectionLost, and CommandFailed if a command fails.
    """
    with _Connection(disk, timeout_s) as connection:
        return connection.run(load, seconds)


class _Connection:
    """A session that sends one kind of command."""

    def __init__(self, disk: DiskPlace, timeout_s: float) -> None:
        self._disk = disk
        self._timeout_s = timeout_s
        self._lun = encode_lun(disk.lun)
        settings = disk.initiator.settings(disk.target)
        self._engine = InitiatorConnection(settings, secrets.token_bytes)
        try:
            address = (disk.portal.host, disk.portal.port)
            self._socket = socket.create_connection(address, timeout_s)
        except OSError as error:
            raise self._lost(error) from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def __enter__(self) -> "_Connection":
        try:
            self._engine.begin()
            while not any(isinstance(event, LoginFinished) for event in self._exchange()):
                pass
            self._take_attentions()
        except BaseException:
            self._socket.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        if not any(error):
            self._engine.logout()
            self._send()
        self._socket.close()

    def _take_attentions(self) -> None:
        """The first commands of a new session end in unit attentions."""
        for _ in range(_ATTENTIONS_MAXIMUM):
            self._engine.command(self._lun, test_unit_ready())
            result = self._one_result()
            if result.good:
                return
            if result.sense is None or not result.sense.is_unit_attention:
                break
        raise CommandFailed("TEST UNIT READY", self._disk.lun, result)

    def _one_result(self) -> Result:
        while True:
            for event in self._exchange():
                if isinstance(event, CommandFinished):
                    return Result.of(event)

    def run(self, load: Load, seconds: float) -> Measured:
        clock, engine, latencies = time.perf_counter_ns, self._engine, Latencies()
        begun_ns: dict[int, int] = {}
        data = random.randbytes(load.block_bytes) if load.writes else b""
        read_length = 0 if load.writes else load.block_bytes
        make_cdb = write_16 if load.writes else read_16
        blocks = load.block_bytes // self._disk.block_size
        places = self._disk.size_bytes // load.block_bytes
        started_ns = clock()
        end_ns = started_ns + int(seconds * 1e9)

        def start() -> None:
            cdb = make_cdb(random.randrange(places) * blocks, blocks)
            tag = engine.command(self._lun, cdb, data_out=data, read_length=read_length)
            begun_ns[tag] = clock()

        for _ in range(load.depth):
            start()
        while begun_ns:
            for event in self._exchange():
                if not isinstance(event, CommandFinished):
                    continue
                now_ns = clock()
                latencies.add(now_ns - begun_ns.pop(event.itt))
                if event.status or event.response:
                    self._check(Result.of(event), "WRITE(16)" if load.writes else "READ(16)")
                if now_ns < end_ns:
                    start()
        return Measured((clock() - started_ns) / 1e9, latencies)

    def _check(self, result: Result, name: str) -> None:
        """A unit attention tells of something else. Its command has still taken its time."""
        if result.sense is None or not result.sense.is_unit_attention:
            raise CommandFailed(name, self._disk.lun, result)

    def _exchange(self) -> list[InitiatorEvent]:
        """Send what is queued, and return what has come."""
        self._send()
        try:
            length = self._socket.recv_into(self._engine.writable())
        except TimeoutError:
            raise ConnectionLost(
                self._disk.portal, f"no answer within {self._timeout_s:g} s"
            ) from None
        except OSError as error:
            raise self._lost(error) from error
        if not length:
            raise ConnectionLost(self._disk.portal, "the target closed the connection")
        events = self._engine.receive(length)
        for event in events:
            if isinstance(event, TargetFailed):
                reason = f"protocol violated: {event.error}"
                raise ProtocolViolated(self._disk.portal, reason)
            if isinstance(event, LoginFailed):
                raise LoginRefused(self._disk.portal, event.status)
        return events

    def _send(self) -> None:
        if outgoing := self._engine.take_outgoing():
            try:
                self._socket.sendall(b"".join(outgoing))
            except OSError as error:
                raise self._lost(error) from error

    def _lost(self, error: OSError) -> ConnectionLost:
        return ConnectionLost(self._disk.portal, error.strerror or str(error))
