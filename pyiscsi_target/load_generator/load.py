"""Run one workload on a disk, or fill the disk with data.

This module uses a dedicated connection with a blocking socket. With asyncio, which the package's
client uses, each command would take longer on the initiator than on a fast target.
"""

import random
import secrets
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from ..client import (
    ClientError,
    CommandFailed,
    ConnectionLost,
    LoginRefused,
    ProtocolViolated,
    RequestRejected,
    Result,
    cdbs,
)
from ..client.connection import on_connected
from ..client.lun import encode_lun
from ..client.session import ATTENTIONS_MAXIMUM
from ..iscsi.initiator import events
from ..iscsi.initiator.connection import FastPath, InitiatorConnection
from ..util.sizes import format_number
from ..validate.requests import is_illegal_request
from .stream import CommandStream
from .workloads import DiskInfo, Load, Measured

_MIB = 1 << 20
# `fill` flushes after this much, which even a slow drive can do before the timeout.
_FLUSH_BYTES = 32 * _MIB


def run(disk: DiskInfo, load: Load, seconds: float, timeout_s: float) -> Measured:
    """Run the workload for `seconds`. Blocking.

    Raises ClientError, including if a command fails or transfers too little data.
    """
    with _Connection(disk, timeout_s) as connection:
        return connection.run(load, seconds)


def fill(disk: DiskInfo, timeout_s: float, on_progress: Callable[[int], None]) -> None:
    """Overwrite the disk's range with random data, and flush it. Blocking. Raises ClientError.

    `on_progress` receives the number of bytes so far.
    """
    data = random.randbytes(_MIB)
    with _Connection(disk, timeout_s) as connection:
        for offset in range(0, disk.range_bytes, _MIB):
            chunk = data[: disk.range_bytes - offset]
            cdb = cdbs.write_16(offset // disk.block_size, len(chunk) // disk.block_size)
            connection.execute("WRITE(16)", cdb, chunk)
            end = offset + len(chunk)
            if end % _FLUSH_BYTES == 0 or end == disk.range_bytes:
                connection.flush()
                on_progress(end)


def _use_kernel_timeout(connection: socket.socket, timeout_s: float) -> None:
    """Use the kernel's socket timeout if possible, because Python's costs a `poll` per call."""
    if sys.platform == "linux":
        timeval = struct.pack("ll", *divmod(round(timeout_s * 1e6), 1_000_000))
        with suppress(OSError):  # some 32-bit systems have a larger `timeval`
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeval)
            connection.settimeout(None)


class _Connection:
    """A session with one disk, on a blocking socket."""

    def __init__(self, disk: DiskInfo, timeout_s: float) -> None:
        self._disk = disk
        self._timeout_s = timeout_s
        self._lun = encode_lun(disk.lun)
        self._attentions = 0
        settings = disk.initiator.settings(disk.target)
        self._engine = InitiatorConnection(settings, secrets.token_bytes)
        try:
            address = (disk.portal.host, disk.portal.port)
            self._socket = socket.create_connection(address, timeout_s)
        except OSError as error:
            raise self._lost(error) from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _use_kernel_timeout(self._socket, timeout_s)

    def __enter__(self) -> _Connection:
        try:
            if (report := on_connected.get()) is not None:
                report(*self._socket.getsockname()[:2])
            self._engine.begin()
            self._wait_for(events.LoginFinished)
            self.execute("TEST UNIT READY", cdbs.test_unit_ready())
        except BaseException:
            self._socket.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        with self._socket, suppress(ClientError):  # the results are valid without a logout
            if not any(error):
                self._engine.logout()
                self._wait_for(events.LogoutFinished)

    def execute(self, name: str, cdb: bytes, data: bytes = b"") -> None:
        """Send a command that must succeed, and repeat it after a unit attention."""
        while True:
            self._engine.command(self._lun, cdb, data_out=data)
            result = Result.of(self._wait_for(events.CommandFinished))
            if result.good:
                return
            self._on_failure(name, result)

    def flush(self) -> None:
        try:
            self.execute("SYNCHRONIZE CACHE(10)", cdbs.synchronize_cache_10())
        except CommandFailed as error:
            if not is_illegal_request(error.result):  # the command is optional
                raise

    def run(self, load: Load, seconds: float) -> Measured:
        clock = time.perf_counter_ns
        stream = CommandStream(self._engine, self._disk, load, self._on_failure)
        started_cpu_s = time.thread_time()
        started_ns = waiting_since_ns = clock()
        end_ns = started_ns + int(seconds * 1e9)
        while True:
            now_ns = clock()
            if now_ns < end_ns or not stream.latencies.count:
                stream.submit(now_ns)
            elif not stream.sent_ns:
                break
            # Measure the timeout from the oldest command in flight. While the command window is
            # closed there may be none, so the earlier start time is kept.
            waiting_since_ns = next(iter(stream.sent_ns.values()), waiting_since_ns)
            length = self._exchange(now_ns - waiting_since_ns)
            stream.received_ns = clock()
            self._events(length, stream.take)
        cpu_s = time.thread_time() - started_cpu_s
        return Measured((now_ns - started_ns) / 1e9, cpu_s, stream.latencies)

    def _on_failure(self, name: str, result: Result) -> None:
        """Raise CommandFailed, except for a unit attention, which is unrelated to the command."""
        sense = result.sense
        if sense is None or not sense.is_unit_attention or self._attentions == ATTENTIONS_MAXIMUM:
            raise CommandFailed(name, self._disk.lun, result)
        self._attentions += 1

    def _wait_for[E](self, kind: type[E]) -> E:
        started_ns = time.perf_counter_ns()
        while True:
            length = self._exchange(time.perf_counter_ns() - started_ns)
            for event in self._events(length):
                if isinstance(event, kind):
                    return event

    def _exchange(self, waited_ns: int) -> int:
        """Send the queued PDUs, receive once, and return the number of bytes received.

        `waited_ns` is the age of the oldest request. The socket's timeout alone would never expire
        while the target sends pings.
        """
        try:
            if waited_ns > self._timeout_s * 1e9:
                raise TimeoutError
            if outgoing := self._engine.take_outgoing():
                self._socket.sendall(b"".join(outgoing))
            length = self._socket.recv_into(self._engine.writable())
        except TimeoutError, BlockingIOError:  # Python's timeout, or the kernel's
            raise ConnectionLost(
                self._disk.portal, f"no response within {format_number(self._timeout_s)} s"
            ) from None
        except OSError as error:
            raise self._lost(error) from error
        if not length:
            raise ConnectionLost(self._disk.portal, "the target closed the connection")
        return length

    def _events(
        self, length: int, fast_path: FastPath | None = None
    ) -> list[events.InitiatorEvent]:
        """Parse `length` received bytes into events. Raises ClientError for a failure event."""
        received = self._engine.receive(length, fast_path)
        for event in received:
            if isinstance(event, events.TargetFailed):
                reason = f"protocol error: {event.error}"
                raise ProtocolViolated(self._disk.portal, reason)
            if isinstance(event, events.LoginFailed):
                raise LoginRefused(self._disk.portal, event.status)
            if isinstance(event, events.RequestRejected):
                raise RequestRejected(self._disk.portal, event.reason)
        return received

    def _lost(self, error: OSError) -> ConnectionLost:
        return ConnectionLost(self._disk.portal, error.strerror or str(error))
