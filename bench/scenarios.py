"""What the benchmark measures, with its goals: a table of loads, and single figures."""

import asyncio
import statistics
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

from bench.clients import (
    GENERATOR_ENV,
    Client,
    Load,
    generator_command,
    generator_result,
    own_client,
    perf_random,
    perf_sequential,
    qemu_read,
    qemu_write,
    qemu_write_flush,
    qemu_write_fua,
)
from bench.generator import RUNNING
from bench.subjects import UNCACHED, Subject
from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.servers.server import TARGET
from tests.support.storage.images import KIB, MIB
from tests.support.system.meter import Meter, resident_bytes
from tests.support.system.process import child


@dataclass(frozen=True)
class Scenario:
    """A load for two servers in turn. `goal` is the minimum of the median ratio, or None."""

    name: str
    title: str
    client: Client
    block_bytes: int
    depth: int
    goal: float | None
    disk: int = 0

    def load(self, duration_s: float, pin: str) -> Load:
        return Load(self.block_bytes, self.depth, duration_s, pin)


SCENARIOS = (
    Scenario("read-4k-q1", "4 KiB random read, QD 1", perf_random, 4 * KIB, 1, 1.6),
    Scenario("read-4k-q4", "4 KiB random read, QD 4", perf_random, 4 * KIB, 4, 1.6),
    Scenario("read-4k-q32", "4 KiB random read, QD 32", perf_random, 4 * KIB, 32, 3.0),
    Scenario("read-64k-q16", "64 KiB read, QD 16", perf_sequential, 64 * KIB, 16, 1.8),
    Scenario("read-256k-q8", "256 KiB read, QD 8", perf_sequential, 256 * KIB, 8, 2.2),
    Scenario("read-1m-q8", "1 MiB read, QD 8", qemu_read, MIB, 8, None),
    Scenario("write-4k-q1", "4 KiB write, QD 1", qemu_write, 4 * KIB, 1, None),
    Scenario("write-4k-q4", "4 KiB write, QD 4", qemu_write, 4 * KIB, 4, None),
    Scenario("write-4k-q32", "4 KiB write, QD 32", qemu_write, 4 * KIB, 32, 2.2),
    Scenario("write-64k-q16", "64 KiB write, QD 16", qemu_write, 64 * KIB, 16, 3.8),
    Scenario("write-1m-q8", "1 MiB write, QD 8", qemu_write, MIB, 8, 2.0),
    Scenario("commit-fua", "4 KiB write with FUA, QD 1", qemu_write_fua, 4 * KIB, 1, 1.0),
    Scenario(
        "commit-flush",
        "4 KiB write, then SYNCHRONIZE CACHE, QD 1",
        qemu_write_flush,
        4 * KIB,
        1,
        1.0,
    ),
    *(
        Scenario(
            f"uncached-4k-q{depth}",
            f"4 KiB write-through, QD {depth}",
            qemu_write,
            4 * KIB,
            depth,
            None,
            UNCACHED,
        )
        for depth in (1, 4, 32)
    ),
)


@dataclass(frozen=True)
class Sample:
    """The result of one load on one server."""

    operations_per_s: float
    cpu_us: float  # of the server, for each operation
    peak_bytes: int


def measure(subject: Subject, client: Client, load: Load, disk: int = 0) -> Sample:
    subject.settle(disk)
    with Meter(subject.pid) as meter:
        moved = client(subject.url(disk), load)
    operations = max(moved.total_bytes // load.block_bytes, 1)
    cpu_us = meter.cost.cpu_s * 1e6 / operations
    return Sample(moved.operations_per_s, cpu_us, meter.cost.peak_bytes)


# Figures of one server by itself


@dataclass(frozen=True)
class Figure:
    """A single number with its goal. `holds` is None if it has no goal."""

    title: str
    value: str
    goal: str = ""
    holds: bool | None = None


@dataclass(frozen=True)
class RunOptions:
    """How long and how often to measure."""

    rounds: int
    duration_s: float
    client_pin: str

    def load(self, block_bytes: int, depth: int) -> Load:
        return Load(block_bytes, depth, self.duration_s, self.client_pin)


MAX_DIGEST_RATIO = 1.4


def digests(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Compare the server's CPU time per command with and without digests."""
    for verb, options in (("read", ()), ("write", ("--write",))):
        load = run.load(64 * KIB, 8)
        plain, checked = own_client(*options), own_client(*options, "--digests")
        pairs = [
            (measure(subject, plain, load), measure(subject, checked, load))
            for _ in range(run.rounds)
        ]
        ratio = statistics.median(b.cpu_us / a.cpu_us for a, b in pairs)
        sides = zip(*pairs, strict=True)
        cpu_us = [statistics.median(s.cpu_us for s in side) for side in sides]
        yield Figure(
            f"CPU with both digests, 64 KiB {verb}, QD 8, relative to no digests",
            f"{ratio:.2f}x ({cpu_us[1]:.0f} to {cpu_us[0]:.0f} us)",
            f"<= {MAX_DIGEST_RATIO}x",
            ratio <= MAX_DIGEST_RATIO,
        )


def _share(subject: Subject, load: Load, other: Callable[[], float]) -> float:
    """Return the throughput of `other`, relative to the load alone before and after it."""
    before = measure(subject, perf_random, load).operations_per_s
    moved = other()
    after = measure(subject, perf_random, load).operations_per_s
    return moved / statistics.mean((before, after))


def _together(subject: Subject, load: Load) -> float:
    subject.settle(1)  # the other one has just been read
    with ThreadPoolExecutor(2) as pool:
        runs = pool.map(lambda disk: perf_random(subject.url(disk), load), (0, 1))
        return sum(moved.operations_per_s for moved in runs)


def two_sessions(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Two sessions on two LUNs together must be at least as fast as one alone.

    With 32 commands in flight, one session already keeps two processors busy, one with the server
    and one with the client. With fewer commands in flight, a second session can gain something.
    """
    for depth in (1, 8, 32):
        load = run.load(4 * KIB, depth)
        shares = [
            _share(subject, load, partial(_together, subject, load)) for _ in range(run.rounds)
        ]
        ratio = statistics.median(shares)
        title = (
            f"two sessions on two LUNs relative to one session, 4 KiB random read, QD {depth} each"
        )
        yield Figure(title, f"{ratio:.2f}x", ">= 1.0x", ratio >= 1.0)


SESSIONS = 200
MAX_SESSION_BYTES = 100 * KIB
MAX_IDLE_CPU = 0.005
RATE_PER_S = 100


@dataclass(frozen=True)
class Idle:
    """The server's memory for each session, and the share of a processor that all of them cost."""

    logged_in_bytes: float
    worked_bytes: float
    cpu_share: float


async def _idle(subject: Subject, duration_s: float) -> Idle:
    portal = Portal(*subject.server.address)
    async with Session.connect(portal, TARGET) as first:
        await first.ready(subject.first_lun)
    before = resident_bytes(subject.pid)
    async with AsyncExitStack() as stack:
        sessions = []
        for number in range(SESSIONS):
            initiator = Initiator(f"iqn.2026-11.example.test:idle{number}")
            session = await stack.enter_async_context(Session.connect(portal, TARGET, initiator))
            await session.ready(subject.first_lun)
            sessions.append(session)
        logged_in = resident_bytes(subject.pid)
        for session in sessions:
            await session.read(subject.first_lun, 0, 128)
        worked = resident_bytes(subject.pid)
        await asyncio.sleep(1)  # the server frees what the reads have used
        with Meter(subject.pid) as meter:
            await asyncio.sleep(duration_s)
    return Idle(
        (logged_in - before) / SESSIONS,
        (worked - before) / SESSIONS,
        meter.cost.cpu_s / duration_s,
    )


def idle_sessions(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Measure the resident memory of idle sessions, after their login and after a read, and CPU.

    The server has just started, so its heap has no free memory from earlier loads.
    """
    if subject.fresh is None:
        return
    with subject.fresh() as bare:
        idle = asyncio.run(_idle(bare, run.rounds * run.duration_s))
    for when, size in (
        ("after login", idle.logged_in_bytes),
        ("after a 64 KiB read each", idle.worked_bytes),
    ):
        yield Figure(
            f"memory of each of {SESSIONS} idle sessions, {when}",
            f"{size / KIB:.1f} KiB",
            f"< {MAX_SESSION_BYTES // KIB} KiB",
            size < MAX_SESSION_BYTES,
        )
    yield Figure(
        f"CPU of a server with {SESSIONS} idle sessions",
        f"{idle.cpu_share:.2%} of a processor",
        f"< {MAX_IDLE_CPU:.1%}",
        idle.cpu_share < MAX_IDLE_CPU,
    )


async def _cost_of_reads(subject: Subject, duration_s: float) -> float:
    """Return the CPU time in us for each of `RATE_PER_S` reads a second."""
    portal = Portal(*subject.server.address)
    count = round(duration_s * RATE_PER_S)
    async with Session.connect(portal, TARGET) as session:
        await session.ready(subject.first_lun)
        with Meter(subject.pid) as meter:
            for _ in range(count):
                await session.read(subject.first_lun, 0, 8)
                await asyncio.sleep(1 / RATE_PER_S)
    return meter.cost.cpu_s * 1e6 / count


def slow_initiator(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Measure the CPU time of an initiator that is no use polling for."""
    cpu_us = asyncio.run(_cost_of_reads(subject, run.rounds * run.duration_s))
    yield Figure(f"CPU of a 4 KiB read, at {RATE_PER_S} IOPS", f"{cpu_us:.0f} us")


MIN_SHARE_BESIDE_SLOW = 0.9


def _beside_slow(subject: Subject, load: Load, slow_url: str) -> float:
    """Run the load while a second client uses the slow disk."""
    slow_load = Load(4 * KIB, 8, load.duration_s + 1, load.pin)
    with child(generator_command(slow_url, slow_load), env=GENERATOR_ENV, merge=True) as slow:
        slow.wait_for_line(RUNNING)
        moved = perf_random(subject.url(), load)
        slow.wait()
        if generator_result(slow.output).operations_per_s > 1000:
            raise AssertionError("the slow disk is not slow")
    return moved.operations_per_s


def slow_neighbour(subject: Subject, run: RunOptions) -> Iterator[Figure]:
    """Measure a LUN while every read of another LUN takes 50 ms."""
    if subject.slow_lun is None:
        return
    load = run.load(4 * KIB, 32)
    slow_url = subject.server.url(subject.slow_lun)
    shares = [
        _share(subject, load, lambda: _beside_slow(subject, load, slow_url))
        for _ in range(run.rounds)
    ]
    ratio = statistics.median(shares)
    yield Figure(
        "4 KiB random read, QD 32, while another LUN takes 50 ms per read",
        f"{ratio:.2f}x",
        f">= {MIN_SHARE_BESIDE_SLOW}x",
        ratio >= MIN_SHARE_BESIDE_SLOW,
    )


FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {
    "digests": digests,
    "two-sessions": two_sessions,
    "idle-sessions": idle_sessions,
    "slow-initiator": slow_initiator,
    "slow-neighbour": slow_neighbour,
}
