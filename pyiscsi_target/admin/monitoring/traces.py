"""The `trace` request: streams decoded records to a client, one line of JSON each.

A host never waits for a trace. Connections only append to its queue, which has a fixed size, and
what does not fit is counted. Decoding costs more than the commands themselves, so it is done in
small batches, which get a limited share of the event loop's time.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from fnmatch import fnmatchcase

from ... import __version__
from ...config.iscsi_names import normalise
from ...log import iso_time
from ...server.access.acl import parse_address
from ...server.tracing.monitor import Monitor
from ...server.tracing.records import CommandRecord, Kind, Record, Source, is_routine
from ..control import ControlError, Json
from ..control.messages import encode
from ..control.names import expand_name, parse_network
from ..control.requests import TraceRequest
from ..control.streams import Subscription
from .decoding import describe_record

TRACES_MAX = 4
QUEUE_LENGTH = 10_000
# Successful reads and writes may fill only this much of the queue, so that there is room for the
# other commands, which explain them.
ROUTINE_QUEUE_LENGTH = 5_000
BATCH_LENGTH = 32  # about half a millisecond of decoding
# Pause this many times as long as a batch took, so that a trace uses at most a tenth of the time.
PAUSE_FACTOR = 9
# The pause is limited, because a batch also seems slow if the process was suspended during it.
PAUSE_MAX_S = 0.1


@dataclass(slots=True)
class _Gap:
    """Consecutive records that were dropped."""

    time_s: float
    count: int = 1


class QueuedTrace:
    """The filters of one client, and the records that it has not received yet."""

    def __init__(self, request: TraceRequest) -> None:
        self.shows_routine = request.all
        self.disks = frozenset(request.disks)
        self._initiators = request.initiators
        self._queue: deque[Record | _Gap] = deque()
        self._changed = asyncio.Event()
        self._has_ended = False

    def selects(self, source: Source) -> bool:
        if not self._initiators:
            return True
        return any(matches(wanted, source) for wanted in self._initiators)

    def add(self, record: Record) -> None:
        length_max = QUEUE_LENGTH
        if isinstance(record, CommandRecord) and is_routine(record.cdb, record.status):
            if not self.shows_routine:
                return
            length_max = ROUTINE_QUEUE_LENGTH
        queue = self._queue
        if len(queue) < length_max:
            queue.append(record)
            self._changed.set()
        elif isinstance(last := queue[-1], _Gap):
            last.count += 1
        else:
            queue.append(_Gap(record.time_s))

    def end(self) -> None:
        """Make `batches` return once the queue is empty."""
        self._has_ended = True
        self._changed.set()

    async def batches(self) -> AsyncGenerator[bytes]:
        """Yield the encoded records."""
        queue = self._queue
        while queue or not self._has_ended:
            if not queue:
                self._changed.clear()
                await self._changed.wait()
                continue
            began_s = time.perf_counter()
            batch = [_encode(queue.popleft()) for _ in range(min(len(queue), BATCH_LENGTH))]
            pause_s = (time.perf_counter() - began_s) * PAUSE_FACTOR
            yield b"".join(batch)
            await asyncio.sleep(0 if self._has_ended else min(pause_s, PAUSE_MAX_S))


def matches(wanted: str, source: Source) -> bool:
    """Return whether a full or short name, a pattern, an address or a network selects `source`."""
    if (network := parse_network(wanted)) is not None:
        host = source.address.rpartition(":")[0].strip("[]")
        address = parse_address(host)
        return address is not None and address in network
    if source.initiator is None:
        return False
    if expand_name(wanted, [source.initiator], {source.initiator: source.alias or ""}):
        return True
    name = normalise(source.initiator)
    return any(fnmatchcase(form, wanted) for form in (name, name.partition(":")[2]))


def _encode(entry: Record | _Gap) -> bytes:
    if isinstance(entry, _Gap):
        return encode({"time": iso_time(entry.time_s), "kind": Kind.DROPPED, "count": entry.count})
    return encode(describe_record(entry))


class Traces:
    """The traces of a server."""

    def __init__(self, monitor: Monitor) -> None:
        self._monitor = monitor
        self._running = 0

    async def answer(self, request: TraceRequest) -> Json:
        """Stream a trace, which starts with a record of the kind `start`."""
        if self._running >= TRACES_MAX:
            raise ControlError(f"{TRACES_MAX} traces are already running; stop one of them")
        trace = QueuedTrace(request)

        def end(reason: str) -> None:
            self._monitor.remove_trace(trace)
            trace.end()

        return Subscription({}, self._stream(trace), end)

    async def _stream(self, trace: QueuedTrace) -> AsyncGenerator[bytes]:
        self._running += 1
        self._monitor.add_trace(trace)
        try:
            now = iso_time(time.time())
            yield encode({"time": now, "kind": Kind.START, "version": __version__})
            async for batch in trace.batches():
                yield batch
        finally:
            self._running -= 1
            self._monitor.remove_trace(trace)
