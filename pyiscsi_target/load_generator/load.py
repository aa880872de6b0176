"""Run one workload on a disk: random reads or writes of a fixed size at a fixed queue depth.

This module uses a dedicated connection with a blocking socket. With asyncio, which the package's
client uses, each command would take longer on the initiator than on a fast target.
"""

import math
import random
import secrets
import socket
import time
from array import array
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

_ATTENTIONS_MAXIMUM = 64
_BUCKETS_PER_FACTOR = 100  # per factor of e, which makes a bucket 1% wide
_BUCKETS = 28 * _BUCKETS_PER_FACTOR  # from 1 ns to more than 20 minutes


@dataclass(frozen=True, slots=True)
class Load:
    """A workload that keeps `depth` commands of `block_bytes` bytes in flight."""

    block_bytes: int
    depth: int
    writes: bool = False

    @property
    def title(self) -> str:
        return f"{self._pattern}, queue depth {self.depth}"

    @property
    def name(self) -> str:
        """The workload's identifier in the JSON output, which scripts may match on."""
        return f"{self._pattern}, {self.depth} in flight"

    @property
    def _pattern(self) -> str:
        kib = self.block_bytes >> 10
        size = f"{kib} KiB" if kib < 1024 else f"{kib >> 10} MiB"
        return f"{size} random {'write' if self.writes else 'read'}"


LOADS = (
    Load(4096, 1),
    Load(4096, 32),
    Load(65536, 8),
    Load(1 << 20, 4),
    Load(4096, 1, writes=True),
    Load(4096, 32, writes=True),
    Load(1 << 20, 4, writes=True),
)


@dataclass(frozen=True, slots=True)
class DiskInfo:
    """A disk's address and geometry, and the initiator to log in as."""

    portal: Portal
    target: str
    lun: int
    block_size: int
    size_bytes: int
    initiator: Initiator


class Latencies:
    """A compact histogram of command latencies, with logarithmic buckets that are 1% wide."""

    def __init__(self) -> None:
        self.count = 0
        self._counts = array("Q", bytes(8 * _BUCKETS))

    def add(self, latency_ns: int) -> None:
        index = int(math.log(latency_ns) * _BUCKETS_PER_FACTOR) if latency_ns > 1 else 0
        self._counts[min(index, _BUCKETS - 1)] += 1
        self.count += 1

    def merge(self, other: "Latencies") -> None:
        for index, count in enumerate(other._counts):
            self._counts[index] += count
        self.count += other.count

    def percentile_s(self, percent: float) -> float:
        """Return the latency at a percentile. Raises ValueError if the histogram is empty."""
        wanted = math.ceil(self.count * percent / 100)
        seen = 0
        for index, count in enumerate(self._counts):
            seen += count
            if count and seen >= wanted:
                return math.exp((index + 0.5) / _BUCKETS_PER_FACTOR) / 1e9
        raise ValueError("no command has completed")


@dataclass(slots=True)
class Measured:
    """The results of a workload, accumulated over one or more runs."""

    elapsed_s: float = 0.0
    latencies: Latencies = field(default_factory=Latencies)

    @property
    def per_second(self) -> float:
        return self.latencies.count / self.elapsed_s


def run(disk: DiskInfo, load: Load, seconds: float, timeout_s: float) -> Measured:
    """Run the workload for `seconds`. Blocking.

    Raises LoginRefused, ConnectionLost, and CommandFailed if a command fails.
    """
    with _Connection(disk, timeout_s) as connection:
        return connection.run(load, seconds)


class _Connection:
    """A session that sends one kind of command."""

    def __init__(self, disk: DiskInfo, timeout_s: float) -> None:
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
        """Clear the unit attentions that a new session starts with."""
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
        submitted_ns: dict[int, int] = {}
        data = random.randbytes(load.block_bytes) if load.writes else b""
        read_length = 0 if load.writes else load.block_bytes
        make_cdb = write_16 if load.writes else read_16
        blocks = load.block_bytes // self._disk.block_size
        positions = self._disk.size_bytes // load.block_bytes
        started_ns = clock()
        end_ns = started_ns + int(seconds * 1e9)

        def start() -> None:
            cdb = make_cdb(random.randrange(positions) * blocks, blocks)
            tag = engine.command(self._lun, cdb, data_out=data, read_length=read_length)
            submitted_ns[tag] = clock()

        for _ in range(load.depth):
            start()
        while submitted_ns:
            for event in self._exchange():
                if not isinstance(event, CommandFinished):
                    continue
                now_ns = clock()
                latencies.add(now_ns - submitted_ns.pop(event.itt))
                if event.status or event.response:
                    self._check(Result.of(event), "WRITE(16)" if load.writes else "READ(16)")
                if now_ns < end_ns:
                    start()
        return Measured((clock() - started_ns) / 1e9, latencies)

    def _check(self, result: Result, name: str) -> None:
        """Raise CommandFailed, except for a unit attention, which is unrelated to the command."""
        if result.sense is None or not result.sense.is_unit_attention:
            raise CommandFailed(name, self._disk.lun, result)

    def _exchange(self) -> list[InitiatorEvent]:
        """Send the queued PDUs, receive once, and return the resulting events."""
        self._send()
        try:
            length = self._socket.recv_into(self._engine.writable())
        except TimeoutError:
            raise ConnectionLost(
                self._disk.portal, f"no response within {self._timeout_s:g} s"
            ) from None
        except OSError as error:
            raise self._lost(error) from error
        if not length:
            raise ConnectionLost(self._disk.portal, "the target closed the connection")
        events = self._engine.receive(length)
        for event in events:
            if isinstance(event, TargetFailed):
                reason = f"protocol error: {event.error}"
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
