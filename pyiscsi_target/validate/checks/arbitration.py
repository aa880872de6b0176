"""Arbitration checks: a failed owner loses the disk, a live one keeps it, and one node wins.

The nodes arbitrate like Windows. The owner reads the registered keys every 3 s and preempts any new
key. A challenger registers, waits 7 s, and preempts the owner. If the challenger has been preempted
in the meantime, its PREEMPT fails and the owner keeps the disk.
"""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from ...client import CommandFailed, Status
from ...util.sizes import format_number
from .. import pr
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import free_disk, second_paths, unprotected
from ..nodes import Nexus
from ..outcome import Failed, Passed, Skipped
from ..pr import WE_RO
from ..wording import describe_key
from .reservations import expect_fenced, expect_writable

area = Area("Arbitration", free_disk)

_DEFENCES = 2  # how often the owner defends the disk while a challenger waits
_DISKS = 100
_TAKEOVERS_MAXIMUM_S = 5.0
_COMMANDS_PER_TAKEOVER = 3  # REGISTER, READ RESERVATION and PREEMPT
_PINGS = 5


async def _challenge(cluster: Cluster, nexus: Nexus, wait: Callable[[], Awaitable[object]]) -> bool:
    """Try to take the disk from its owner, and return True on success. Raises Failed, Skipped."""
    await pr.register(nexus)
    owner = await pr.read_reservation(nexus)
    await wait()
    return await _reserve(nexus) if owner is None else await _preempt(cluster, nexus, owner.key)


async def _preempt(cluster: Cluster, nexus: Nexus, owner_key: int) -> bool:
    """Send PREEMPT, but only against a simulated node. Return True on success."""
    if not cluster.is_own(owner_key):
        raise Skipped(f"another initiator owns the disk: {describe_key(owner_key)}", prevented=True)
    pending = nexus.reservations.preempt(nexus.key, owner_key, WE_RO)
    return await _succeeds(nexus, "PREEMPT", pending)


async def _reserve(nexus: Nexus) -> bool:
    """Send RESERVE. Return True on success."""
    return await _succeeds(nexus, "RESERVE", nexus.reservations.reserve(nexus.key, WE_RO))


async def _succeeds(nexus: Nexus, what: str, pending: Awaitable[None]) -> bool:
    """Return True for GOOD, and False for RESERVATION CONFLICT (another node won the race)."""
    try:
        await pending
    except CommandFailed as error:
        if error.result.status == Status.RESERVATION_CONFLICT:
            return False
        seen = f"{what} by {nexus}: {error.result}"
        raise Failed(seen, "GOOD for the winner, RESERVATION CONFLICT for the others") from None
    return True


@area.check("SPC-5 clause 5.14.11.4", unprotected, windows=WindowsTest.FAILOVER)
async def dead_defender(cluster: Cluster) -> Passed:
    """A failed owner loses the disk.

    A challenger registers, waits, preempts and writes. The failed node cannot write after it
    reconnects.
    """
    owner, challenger = await cluster.owned()
    started_s = time.monotonic()
    await cluster.disconnect(owner)
    await pr.expect_holder(challenger, owner.key)
    wait_s = cluster.options.challenge_wait_s
    if not await _challenge(cluster, challenger, partial(asyncio.sleep, wait_s)):
        raise Failed("PREEMPT of a failed owner: RESERVATION CONFLICT", "GOOD")
    gap_s = time.monotonic() - started_s
    await pr.expect_holder(challenger, challenger.key)
    await expect_writable(cluster, challenger)
    await owner.connect()
    await expect_fenced(cluster, owner)
    await pr.register(owner)
    await expect_writable(cluster, owner)
    await pr.expect_holder(owner, challenger.key)
    seen = f"failover took {gap_s:.2f} s, including a {format_number(wait_s)} s challenge wait"
    return Passed(seen, {"failover_s": gap_s, "challenge_wait_s": wait_s})


@area.check("SPC-5 clause 5.14.11.4", unprotected, windows=WindowsTest.ARBITRATION)
async def living_defender(cluster: Cluster) -> str:
    """A live owner keeps the disk.

    The owner removes each challenger's registration in time, so every challenge fails.
    """
    owner, *challengers = cluster.members
    await pr.hold(owner)
    for challenger in challengers:
        if await _challenge(cluster, challenger, partial(_wait_while_defended, cluster, owner)):
            raise Failed(f"{challenger} took the disk", "the live owner keeps the disk")
        await pr.expect_holder(challenger, owner.key)
        await pr.expect_keys(challenger, owner.key)
        await expect_fenced(cluster, challenger)
    await expect_writable(cluster, owner)
    await pr.expect_attentions(owner)
    return f"{len(challengers)} consecutive challenges failed"


async def _wait_while_defended(cluster: Cluster, owner: Nexus) -> None:
    """Wait as long as a challenger does, while the owner preempts the other nodes' keys.

    Raises Failed.
    """
    for _ in range(_DEFENCES):
        await asyncio.sleep(cluster.options.challenge_wait_s / _DEFENCES)
        _, keys = await pr.read_keys(owner)
        for key in sorted({*filter(cluster.is_own, keys)} - {owner.key}):
            await pr.preempt(owner, key)


@area.check("SPC-5 clause 5.14.11.4", unprotected, windows=WindowsTest.ARBITRATION)
async def each_node(cluster: Cluster) -> str:
    """Every node can become the owner.

    The disk fails over from node to node and back to the first.
    """
    nodes, wait = cluster.members, partial(asyncio.sleep, cluster.options.challenge_wait_s)
    await pr.hold(nodes[0])
    for owner, successor in zip(nodes, [*nodes[1:], nodes[0]], strict=True):
        await cluster.disconnect(owner)
        if not successor.connected:
            await successor.connect()
        await pr.expect_holder(successor, owner.key)
        if not await _challenge(cluster, successor, wait):
            raise Failed(f"{successor} could not take over from a failed owner", "GOOD")
        await pr.expect_holder(successor, successor.key)
        await pr.expect_keys(successor, successor.key)
        await expect_writable(cluster, successor)
    return f"{len(nodes)} failovers, from node to node and back to the first"


@area.check("", importance=Importance.RECOMMENDED, windows=WindowsTest.FAILOVER)
async def hundred_disks(cluster: Cluster) -> Passed:
    """A node can take over 100 disks within 5 s.

    Ownership of one disk changes 100 times, because the validator reserves only that disk.
    """
    owner, challenger = await cluster.owned()
    started_s = time.monotonic()
    for _ in range(_DISKS):
        if not await _challenge(cluster, challenger, partial(asyncio.sleep, 0)):
            raise Failed(f"{challenger} could not take over", "GOOD")
        owner, challenger = challenger, owner
    duration_s = time.monotonic() - started_s
    await pr.expect_holder(challenger, owner.key)
    seen = f"{_DISKS} takeovers in {duration_s:.2f} s"
    if duration_s > _TAKEOVERS_MAXIMUM_S:
        fix = ""
        round_trip_s = await _round_trip_s(owner)
        network_s = _DISKS * _COMMANDS_PER_TAKEOVER * round_trip_s
        if network_s > min(duration_s / 2, _TAKEOVERS_MAXIMUM_S):
            round_trip = f"the network's round trip of {round_trip_s * 1000:.0f} ms"
            seen += f", because {round_trip} adds up to {network_s:.1f} s"
            fix = "use a network with a shorter round trip, or expect slow failovers of many disks"
        raise Failed(seen, f"at most {_TAKEOVERS_MAXIMUM_S:g} s", fix=fix)
    return Passed(seen, {"takeovers_s": duration_s})


async def _round_trip_s(nexus: Nexus) -> float:
    """Return the median time of a few pings, which do not involve the disk."""
    durations_s = []
    for _ in range(_PINGS):
        started_s = time.perf_counter()
        await nexus.session.ping()
        durations_s.append(time.perf_counter() - started_s)
    return statistics.median(durations_s)


@area.check("SPC-5 clause 5.14.9", windows=WindowsTest.MULTIPLE_ARBITRATION)
async def all_at_once(cluster: Cluster) -> str:
    """Exactly one node wins when all nodes reserve simultaneously.

    RESERVE is atomic.
    """
    contenders = cluster.members
    for contender in contenders:
        await pr.register(contender)
    winners = []
    for round_index in range(cluster.options.rounds):
        contenders = _next_order(contenders, round_index)
        won = await asyncio.gather(*map(_reserve, contenders))
        winner = await _expect_one_winner(contenders, won)
        winners.append(winner)
        await pr.release(winner)
    return f"{len(winners)} rounds of {len(contenders)} nodes, won by {_names(winners)}"


@area.check("SPC-5 clause 5.14.11.4", second_paths, windows=WindowsTest.SIMULTANEOUS_FAILOVER)
async def simultaneous_failover(cluster: Cluster) -> str:
    """Exactly one node wins when all nodes preempt simultaneously.

    PREEMPT is atomic: the second node finds no key to preempt.
    """
    contenders, owner = cluster.members, cluster.nodes[0].nexuses[1]
    owner.key = cluster.new_key()
    winners = []
    for round_index in range(cluster.options.rounds):
        contenders = _next_order(contenders, round_index)
        if not owner.connected:
            await owner.connect()
        await pr.hold(owner)
        for contender in contenders:
            await pr.register(contender)
        owner.drop()
        won = await asyncio.gather(
            *(_preempt(cluster, contender, owner.key) for contender in contenders)
        )
        winner = await _expect_one_winner(contenders, won)
        await pr.expect_keys(winner, *(contender.key for contender in contenders))
        winners.append(winner)
        await pr.release(winner)
    return f"{len(winners)} rounds of {len(contenders)} nodes, won by {_names(winners)}"


def _next_order(contenders: list[Nexus], round_index: int) -> list[Nexus]:
    """Rotate the contenders for each round, because the first one usually wins."""
    return contenders[1:] + contenders[:1] if round_index else contenders


async def _expect_one_winner(contenders: Sequence[Nexus], won: Sequence[bool]) -> Nexus:
    winners = [contender for contender, mine in zip(contenders, won, strict=True) if mine]
    if len(winners) != 1:
        raise Failed(f"{_names(winners)} won at the same time", "exactly one winner")
    for contender in contenders:
        found = await pr.read_reservation(contender)
        if found is None or found.key != winners[0].key:
            holder = "no reservation" if found is None else describe_key(found.key)
            raise Failed(
                f"{winners[0]} won, {contender} reads {holder}",
                f"{describe_key(winners[0].key)}, the winner's key",
            )
    return winners[0]


def _names(contenders: Sequence[Nexus]) -> str:
    return ", ".join(map(str, contenders)) or "no node"
