"""Data checks: latency, coherence between nodes, flushes and rejected writes.

These checks write only to the two scratch blocks, and only if the user allows writes.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial

from ...client import CommandFailed
from ...scsi.sense import Asc
from ...util.sizes import format_number
from .. import pr, requests
from ..access import is_conflict
from ..check import Area, Importance, WindowsTest
from ..cluster import SCRATCH_BLOCKS, Cluster
from ..gates import free_disk, writes
from ..mode_pages import has_write_cache
from ..mtu import large_read
from ..nodes import Nexus
from ..outcome import Failed, Passed, Skipped
from ..requests import is_illegal_request
from .reservations import UNSAFE

area = Area("Data", free_disk)

# A Windows node defends its disk every 3 s, so no command may take longer than that.
_WORST_MAXIMUM_S = 3.0
_P99_MAXIMUM_S = 1.0
_RESERVATION_SAMPLES = 50
_FENCED_WRITES = 32
_FENCED_ANSWERS_S = 0.5  # with TAS=0, aborted commands get no response


async def _measure(what: str, count: int, operation: Callable[[], Awaitable[object]]) -> Passed:
    """Time `count` sequential runs of an operation. Raises Failed if it is too slow."""
    durations_s = []
    for _ in range(count):
        started_s = time.perf_counter()
        await operation()
        durations_s.append(time.perf_counter() - started_s)
    durations_s.sort()
    p50_s, p99_s, worst_s = durations_s[count // 2], durations_s[count * 99 // 100], durations_s[-1]
    figures = {"p50_s": p50_s, "p99_s": p99_s, "worst_s": worst_s, "samples": float(count)}
    seen = f"{what}: median {_ms(p50_s)}, p99 {_ms(p99_s)}, max {_ms(worst_s)} ({count} samples)"
    if p99_s > _P99_MAXIMUM_S or worst_s > _WORST_MAXIMUM_S:
        limits = f"p99 up to {_ms(_P99_MAXIMUM_S)}, max up to {_ms(_WORST_MAXIMUM_S)}"
        raise Failed(seen, limits)
    return Passed(seen, figures)


def _ms(duration_s: float) -> str:
    return f"{format_number(duration_s * 1000, 3)} ms"


@area.check("", importance=Importance.RECOMMENDED, windows=WindowsTest.LATENCY)
async def read_latency(cluster: Cluster) -> Passed:
    """Read latency is acceptable.

    No read takes long enough for a healthy owner to appear to have failed.
    """
    return await _measure(
        "reads", cluster.options.latency_samples, partial(cluster.read_scratch, cluster.first)
    )


@area.check("", writes, importance=Importance.RECOMMENDED, windows=WindowsTest.LATENCY)
async def write_latency(cluster: Cluster) -> Passed:
    """Write latency is acceptable.

    No write takes long enough for a healthy owner to appear to have failed.
    """
    before = await cluster.read_scratch(cluster.first)
    fua = not is_illegal_request(
        await cluster.first.send(_scratch_write(cluster, before, fua=True))
    )
    return await _measure(
        f"writes {'with' if fua else 'without'} FUA",
        cluster.options.latency_samples,
        partial(cluster.write_scratch, cluster.first, before, fua=fua),
    )


@area.check("", importance=Importance.RECOMMENDED, windows=WindowsTest.LATENCY)
async def reservation_latency(cluster: Cluster) -> Passed:
    """Reservation latency is acceptable.

    The owner can defend the disk in time.
    """
    again = partial(pr.register, cluster.first)
    return await _measure("registrations", _RESERVATION_SAMPLES, again)


def _scratch_write(cluster: Cluster, data: bytes, *, fua: bool = False) -> requests.Request:
    return requests.write(cluster.disk.scratch_lba, data, cluster.disk.block_size, fua=fua)


def _pattern(cluster: Cluster) -> bytes:
    """Return random data for the scratch blocks."""
    return secrets.token_bytes(SCRATCH_BLOCKS * cluster.disk.block_size)


async def _expect_scratch(cluster: Cluster, nexus: Nexus, wanted: bytes, what: str) -> None:
    found = await cluster.read_scratch(nexus)
    if found != wanted:
        at = next(i for i, (a, b) in enumerate(zip(found, wanted, strict=True)) if a != b)
        raise Failed(f"{nexus} read different data at byte {at}", what)


@area.check("SBC-4, READ(10) command", importance=Importance.RECOMMENDED)
async def out_of_range(cluster: Cluster) -> str:
    """A read beyond the end of the disk fails.

    The disk ends at the LBA that READ CAPACITY reports.
    """
    request = requests.read(cluster.disk.block_count, 1, cluster.disk.block_size)
    result = await cluster.first.send(request)
    asc, ascq = Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE.value
    if not is_illegal_request(result) or result.sense is None or result.sense.code != (asc, ascq):
        raise Failed(f"{request.name}: {result}", "ILLEGAL REQUEST, 21h/00h")
    return str(result)


@area.check("SBC-4, SYNCHRONIZE CACHE(10) command")
async def flush(cluster: Cluster) -> str:
    """The write cache can be flushed.

    SYNCHRONIZE CACHE(10) works for the whole disk.
    """
    request = requests.SYNCHRONIZE_CACHE
    result = await cluster.first.send(request)
    if is_illegal_request(result) and not await has_write_cache(cluster.first):
        raise Skipped("the disk has no write cache (WCE=0) and does not support flushing")
    if not result.good:
        raise Failed(f"{request.name}: {result}", "GOOD")
    return "GOOD"


@area.check("SAM-6 clause 4.6", writes, windows=WindowsTest.FILE_SYSTEM)
async def shared_data(cluster: Cluster) -> str:
    """All nodes see the same data.

    Every node can read what any other node has written, and no cache returns stale data.
    """
    for writer in cluster.members:
        data = _pattern(cluster)
        await cluster.write_scratch(writer, data)
        for reader in cluster.members:
            await _expect_scratch(cluster, reader, data, f"the data written by {writer}")
    return f"{len(cluster.nodes)} nodes read each other's writes"


@area.check("SBC-4, WRITE(10) command", writes, importance=Importance.RECOMMENDED)
async def fua(cluster: Cluster) -> str:
    """Force unit access (FUA) writes work.

    Another node can read data that was written with FUA.
    """
    data = _pattern(cluster)
    result = await cluster.first.send(_scratch_write(cluster, data, fua=True))
    if is_illegal_request(result):
        raise Failed(f"WRITE with FUA: {result}", "GOOD; otherwise Windows disables write caching")
    cluster.scratch_changed = True
    if not result.good:
        raise Failed(f"WRITE with FUA: {result}", "GOOD")
    await _expect_scratch(cluster, cluster.members[1], data, "the data written with FUA")
    return "written with FUA and read by another node"


@area.check("SPC-5 clause 5.14.1", writes, windows=WindowsTest.FAILOVER, fix=UNSAFE)
async def refused_writes(cluster: Cluster) -> str:
    """A rejected write changes nothing.

    A write that fails with RESERVATION CONFLICT does not modify the disk.
    """
    owner, outsider = await cluster.owned()
    data = _pattern(cluster)
    await cluster.write_scratch(owner, data)
    result = await outsider.send(_scratch_write(cluster, _pattern(cluster)))
    if not is_conflict(result):
        raise Failed(f"WRITE by {outsider}, not registered: {result}", "RESERVATION CONFLICT")
    await _expect_scratch(cluster, owner, data, "the data written by the owner")
    return "RESERVATION CONFLICT, and the owner's data is intact"


@area.check("SBC-4, WRITE(10) command", writes, windows=WindowsTest.FAILOVER)
async def failover_data(cluster: Cluster) -> str:
    """A failover loses no data.

    The new owner reads the failed owner's writes, and the failed node reads the new owner's writes
    after it reconnects.
    """
    owner, successor = await cluster.owned()
    data = _pattern(cluster)
    fua = not is_illegal_request(await owner.send(_scratch_write(cluster, b"", fua=True)))
    await cluster.write_scratch(owner, data, fua=fua)
    await cluster.disconnect(owner)
    await pr.register(successor)
    await pr.preempt(successor, owner.key)
    await _expect_scratch(cluster, successor, data, "the data written by the failed owner")
    data = _pattern(cluster)
    await cluster.write_scratch(successor, data)
    await owner.connect()
    await _expect_scratch(cluster, owner, data, "the data written by the new owner")
    return "no acknowledged write was lost"


@area.check("SPC-5 clause 5.14.11.5", writes, windows=WindowsTest.FAILOVER, fix=UNSAFE)
async def late_writes(cluster: Cluster) -> str:
    """In-flight writes of a fenced node never reach the disk.

    After PREEMPT AND ABORT has returned GOOD, no write from the preempted node modifies the disk.
    """
    challenger, victim = cluster.members[:2]
    await pr.hold(victim)
    await pr.register(challenger)
    cluster.scratch_changed = True
    in_flight = []
    for _ in range(_FENCED_WRITES):
        request = _scratch_write(cluster, _pattern(cluster))
        in_flight.append(victim.session.submit(victim.lun, request.cdb, data_out=request.data_out))
    await _preempt_and_abort(challenger, victim)
    fenced = await cluster.read_scratch(challenger)
    ends = [asyncio.ensure_future(command.result()) for command in in_flight]
    answered, silent = await asyncio.wait(ends, timeout=_FENCED_ANSWERS_S)
    victim.drop()
    await asyncio.gather(*ends, return_exceptions=True)
    await _expect_scratch(cluster, challenger, fenced, "no change after PREEMPT AND ABORT")
    done = sum(1 for end in answered if end.exception() is None and end.result().good)
    return (
        f"{len(ends)} writes: {done} completed, {len(answered) - done} rejected or aborted,"
        f" {len(silent)} without a response; none reached the disk after fencing"
    )


async def _preempt_and_abort(nexus: Nexus, victim: Nexus) -> None:
    """Fence the victim. Raises Skipped if the target rejects the command."""
    try:
        await nexus.reservations.preempt(nexus.key, victim.key, pr.WE_RO, abort=True)
    except CommandFailed as error:
        raise Skipped(f"PREEMPT AND ABORT: {error.result}") from None


@area.check("SPC-5 clause 5.14.11.5", fix="do not fence with PREEMPT AND ABORT")
async def abort_amid_reads(cluster: Cluster) -> str:
    """A node can fence another node while it has reads in flight.

    PREEMPT AND ABORT aborts only the preempted node's commands, not the sender's reads. Some
    targets wait for those reads forever.
    """
    nexus, victim = cluster.members[:2]
    rounds = cluster.options.rounds
    # Limit the queued reads, because the response to PREEMPT AND ABORT waits behind their data.
    depth = cluster.read_depth
    request = large_read(cluster.disk.block_size, cluster.disk.block_count)
    await pr.register(nexus)
    for _ in range(rounds):
        await pr.hold(victim)
        reads = [
            nexus.session.submit(nexus.lun, request.cdb, read_length=request.read_length)
            for _ in range(depth)
        ]
        await _preempt_and_abort(nexus, victim)
        results = await asyncio.gather(*(command.result() for command in reads))
        if wrong := [result for result in results if not result.good]:
            raise Failed(f"{len(wrong)} of {depth} reads: {wrong[0]}", "GOOD")
        await pr.release(nexus)
    return f"{rounds} rounds of PREEMPT AND ABORT with {depth} reads in flight, all GOOD"
