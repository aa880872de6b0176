"""Slows down password guessing without ever locking the administrator out.

Nothing is counted per account. The attempts of each source run one at a time, in order, after a
delay that grows with its failures, so the right password still succeeds from an address that a
stranger shares. A browser that has signed in before is a separate source, so a stranger cannot
even fill its queue.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import IPv6Address, IPv6Network
from time import monotonic

FREE_FAILURES = 3  # typing errors cost no delay
FIRST_DELAY_S = 0.5  # doubles with each further failure
DELAY_MAX_S = 5.0
FORGET_S = 900.0  # failures are forgotten after this long without another one
WAITING_MAX = 24  # attempts per source
WAITING_MAX_IN_ALL = 64  # attempts of all browsers that have never signed in
SOURCES_MAX = 4096


class TooManyAttempts(Exception):
    """The queue of attempts is full."""


@dataclass(slots=True)
class Source:
    """An address or a known browser."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: int = 0
    failures: int = 0
    failed_at_s: float = 0.0

    def record(self, *, is_correct: bool) -> None:
        """Record the result of an attempt."""
        now_s = monotonic()
        if is_correct or now_s - self.failed_at_s > FORGET_S:
            self.failures = 0
        if not is_correct:
            self.failures += 1
            self.failed_at_s = now_s

    @property
    def share_of_queue(self) -> float:
        """The fraction of the shared queue above which this source's attempts are rejected.

        A person makes one attempt at a time, and few typing errors. Sources that guess in parallel
        or keep failing get a lower limit, so that the queue always has room for a person.
        """
        if self.waiting:
            return 0.5
        return 0.75 if self.delay_s else 1.0

    @property
    def delay_s(self) -> float:
        """The time between the last failure and the next attempt."""
        if self.failures < FREE_FAILURES:
            return 0.0
        return min(DELAY_MAX_S, FIRST_DELAY_S * 2.0 ** min(self.failures - FREE_FAILURES, 32))


class Throttle:
    """Delays sign-in attempts, according to the recent failures of their source."""

    def __init__(self) -> None:
        self._sources: dict[str, Source] = {}  # the most recent last
        self._waiting = 0  # attempts of unknown browsers

    @asynccontextmanager
    async def attempt(self, address: str, device: str | None = None) -> AsyncIterator[Source]:
        """Wait until an attempt may run. `device` names a known browser. Raises TooManyAttempts."""
        source = self._source(device or _network(address))
        is_unknown = device is None
        limit = WAITING_MAX_IN_ALL * source.share_of_queue
        if source.waiting >= WAITING_MAX or (is_unknown and self._waiting >= limit):
            raise TooManyAttempts
        source.waiting += 1
        self._waiting += is_unknown
        try:
            async with source.lock:
                await asyncio.sleep(source.failed_at_s + source.delay_s - monotonic())
                yield source
        finally:
            source.waiting -= 1
            self._waiting -= is_unknown

    def _source(self, key: str) -> Source:
        source = self._sources.pop(key, None) or Source()
        if len(self._sources) >= SOURCES_MAX:
            del self._sources[next(iter(self._sources))]
        self._sources[key] = source
        return source


def _network(address: str) -> str:
    """Return the /64 of an IPv6 address, because one host can use all of it."""
    try:
        parsed = IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or IPv6Network((int(parsed), 64), strict=False))
