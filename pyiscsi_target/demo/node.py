"""A simulated cluster node and its arbitration rules.

The nodes arbitrate like Windows. The owner writes, and reads the registered keys at every renewal.
A node that stops receiving heartbeats challenges the owner by changing its own key. A live owner
preempts the changed key. If the key survives two renewals, the owner has failed, and the challenger
takes over the disk.
"""

import asyncio
from dataclasses import dataclass

from ..client import (
    CommandFailed,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
    Status,
)
from . import story
from .outcome import Takeover
from .scene import Scene
from .shared_log import LUN, DemoFailed, Record, block_of, expect

TARGET = "iqn.2026-11.org.pyiscsi-target:demo"
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
CHALLENGE = 1 << 63  # a node sets this bit in its key while it challenges
MSFT = int.from_bytes(b"Msft", "big")  # the low half of a Windows node's key


@dataclass(slots=True)
class Wait:
    """A wait in progress, shown as a progress bar."""

    what: str
    since_s: float
    length_s: float


class Node:
    """A node with its session and its displayed state. `other` is its peer."""

    other: Node

    def __init__(self, name: str, portal: Portal, scene: Scene) -> None:
        """Create a node whose fixed initiator name and ISID make every session the same nexus."""
        initiator = Initiator(
            f"iqn.2026-11.org.pyiscsi-target:node-{name.lower()}",
            isid=bytes([0x80, 0, 0, 0, 0, ord(name)]),
        )
        self.name = name
        self.session = Session(portal, TARGET, initiator)
        self.state = "off"
        self.has_power = False
        self.registered = False
        self.challenging = False
        self.last_record: int | None = None
        self.wait: Wait | None = None
        self._missed = 0  # consecutive heartbeats missed from the peer
        self._heartbeat = asyncio.Event()
        self._unfinished: int | None = None  # the record in flight when the node lost power
        self._scene = scene
        self._log = scene.log
        self._disk = Reservations(self.session, LUN)

    @property
    def key(self) -> int:
        """The current reservation key."""
        return ord(self.name) << 32 | MSFT | (CHALLENGE if self.challenging else 0)

    @property
    def is_healthy(self) -> bool:
        """Whether the node can write or take over the disk."""
        return self.has_power and self.registered and not self.challenging

    def emit(self, line: story.Line, **values: object) -> None:
        self._scene.emit(self.name, line, other=self.other.name, **values)

    # Lifecycle

    async def log_in(self) -> None:
        await self.session.reconnect()
        await self.session.ready(LUN)
        self.has_power = True
        self.state = "up"
        self._missed = 0

    async def clear_disk(self) -> None:
        """Remove the records, registrations and reservation of an earlier run.

        The records are erased before the reservation is cleared, because the server would otherwise
        report the new run as a failover. The peer unregisters itself, because the server logs a
        warning if one node removes the registration of another.
        """
        await self._disk.register_and_ignore(self.key)
        await self._log.erase(self.session)
        await self.other._disk.register_and_ignore(0)
        await self.session.ready(LUN)  # clears the unit attention of a release
        await self._disk.clear(self.key)

    async def register(self, line: story.Line = story.REGISTERS) -> None:
        await self._disk.register(self.key, aptpl=True)
        self.registered = True
        self.emit(line, key=self.key)

    async def reserve(self) -> None:
        """Become the first owner."""
        await self._disk.reserve(self.key, TYPE)
        self._scene.owner = self.name
        self.emit(story.RESERVES)

    def on_heartbeat(self, *, heard: bool) -> None:
        """Record a heartbeat from the peer as received or missed."""
        self._missed = 0 if heard else self._missed + 1
        self._heartbeat.set()

    async def _next_heartbeat(self) -> None:
        self._heartbeat.clear()
        await self._heartbeat.wait()

    async def run(self) -> None:
        """Follow the arbitration rules until cancelled. Raises DemoFailed, ClientError."""
        while True:
            await self.session.ready(LUN)  # clears the unit attention of a PREEMPT
            if self.key not in await self.keys():
                await self._rejoin()
            elif await self.sees_owner(self):
                await self._own()
            else:
                await self._stand_by()

    def lose_power(self) -> None:
        """Power off, in mid-write if this node is the owner. The caller has cancelled `run`."""
        line = story.LOSES_POWER_IDLE
        if self._scene.owner == self.name:
            self._unfinished = self._log.begin(self.session, self.name).number
            line = story.LOSES_POWER
        self.session.drop()
        self.has_power = False
        self.state = "no power"
        self.wait = None
        self.emit(line, count=self._unfinished)

    # Reservation state

    async def keys(self) -> set[int]:
        """Return the registered keys."""
        _, keys = await self._disk.read_keys()
        return set(keys)

    async def sees_owner(self, owner: Node) -> bool:
        """Return True if `owner` is registered and holds the reservation."""
        held = await self._disk.read_reservation()
        is_holder = held is not None and (held.key, held.type) == (owner.key, TYPE)
        return is_holder and owner.key in await self.keys()

    # As the owner

    async def _own(self) -> None:
        """Write records and defend the reservation until another node takes over the disk."""
        if confirmed := await self._log.check(self.session):
            self.emit(story.READS_BACK, count=confirmed)
        self.state = "writing"
        renewed_at_s = self._scene.now_s()
        while True:
            try:
                if self._scene.now_s() - renewed_at_s >= self._scene.timing.renew_s:
                    renewed_at_s = self._scene.now_s()
                    await self._renew()
                await self._write()
            except CommandFailed:
                await self.session.ready(LUN)  # clears the unit attention of a PREEMPT
                if self.key in await self.keys():
                    raise
                return
            await asyncio.sleep(self._scene.timing.record_s)

    async def _renew(self) -> None:
        """Preempt a challenger."""
        for key in await self.keys():
            if key & CHALLENGE:
                await self._disk.preempt(self.key, key, TYPE)
                self.other.registered = False
                self.emit(story.DEFENDS)

    async def _write(self) -> None:
        sent_at_s = self._scene.now_s()
        number = self.last_record = await self._log.append(self.session, self.name)
        self._scene.acknowledged(number, self.name, sent_at_s)
        self.emit(story.WRITES, count=number)

    # As the standby node

    async def _stand_by(self) -> None:
        """Wait for the owner's heartbeats to stop, challenge it, and take over if it has failed."""
        await self._until_silent()
        timing, other = self._scene.timing, self.other
        self.emit(story.MISSES, count=timing.heartbeats_missed, silence_s=timing.silence_s)
        expect(
            await self.sees_owner(other),
            f"the disk lost the registration or the reservation of node {other.name}",
        )
        noticed_at_s = self._scene.now_s()
        if await self._challenge():
            await self._take_over(noticed_at_s)

    async def _until_silent(self) -> None:
        timing = self._scene.timing
        while self._missed < timing.heartbeats_missed:
            if self._missed:
                self.state = f"no heartbeat from {self.other.name}"
                missing_s = self._missed * timing.heartbeat_s
                self.wait = Wait("heartbeats", self._scene.now_s() - missing_s, timing.silence_s)
            else:
                self.state, self.wait = "ready", None
            await self._next_heartbeat()
        self.wait = None

    async def _challenge(self) -> bool:
        """Challenge the owner by changing this node's key, which a live owner would preempt.

        Returns True if the key survives, which means that the owner has failed.
        """
        challenge_s = self._scene.timing.challenge_s
        await self._disk.register(self.key | CHALLENGE, existing=self.key)
        self.challenging = True
        self.state = "challenging"
        self.emit(story.CHALLENGES, challenge_s=challenge_s)
        self.wait = Wait("challenge", self._scene.now_s(), challenge_s)
        await asyncio.sleep(challenge_s)
        self.wait = None
        await self.session.ready(LUN)  # clears the unit attention of a PREEMPT
        if self.key in await self.keys():
            self.emit(story.NO_DEFENCE)
            return True
        self.challenging = self.registered = False
        self.state = "preempted"
        self.emit(story.IS_PREEMPTED)
        name = self.other.name
        expect(self.other.has_power, f"node {self.name} was preempted, but node {name} is off")
        return False

    async def _take_over(self, noticed_at_s: float) -> None:
        scene, other = self._scene, self.other
        now_s = scene.now_s()
        takeover = Takeover(
            other.name,
            self.name,
            last_record=self._log.last_number,
            unfinished=self._log.unfinished is not None,
            noticed_s=0.0,
            challenge_s=now_s - noticed_at_s,
            challenged_at_s=now_s,
        )
        takeover.set_gap(now_s - scene.acknowledged_at_s)
        # Record the takeover before the PREEMPT. Otherwise, the incident could end as soon as the
        # old owner finds itself fenced.
        scene.add_result(takeover)
        await self._disk.preempt(self.key, other.key, TYPE)
        await self._disk.register(self.key & ~CHALLENGE, existing=self.key)
        self.challenging = False
        expect(
            await self.keys() == {self.key},
            f"after PREEMPT, node {self.name} is not the only registered node",
        )
        expect(
            await self.sees_owner(self),
            f"after PREEMPT, node {self.name} does not hold the reservation",
        )
        other.registered = False
        scene.owner = self.name
        self.emit(story.TAKES_OVER)

    # After losing the disk

    async def _rejoin(self) -> None:
        """Attempt a write while unregistered, which the disk must reject, then register again."""
        self.registered = False
        await self._attempt_fenced_write(self._unfinished or self._log.last_number)
        self._unfinished = None
        await asyncio.sleep(self._scene.timing.refused_s)
        while self._missed:
            await self._next_heartbeat()
        await self.register(story.REGISTERS_AGAIN)
        await self._write()

    async def _attempt_fenced_write(self, number: int) -> None:
        """Try to overwrite a record, and check that the disk rejects the write."""
        before = await self.session.read(LUN, block_of(number), 1)
        try:
            await self._log.write(self.session, Record(number, "old"))
        except CommandFailed as refused:
            if refused.result.status != Status.RESERVATION_CONFLICT:
                raise
        else:
            raise DemoFailed(f"node {self.name} could write without a registration")
        after = await self.session.read(LUN, block_of(number), 1)
        expect(after == before, "a rejected write modified the disk")
        self.state = "fenced"
        self.emit(story.IS_REFUSED, count=number)
