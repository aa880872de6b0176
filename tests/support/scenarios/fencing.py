"""Two nodes with two paths each take turns fencing each other while they write to a slow disk.

The owner keeps many 4 KiB writes in flight, each stamped with its node and number. At a random
moment the challenger preempts the owner. When the preempt returns GOOD, the store must be idle, and
the challenger reads the disk. Once the owner has stopped, the disk must have the same content:
every acknowledged write in full, and no rejected write. Then the nodes swap roles.

A seed determines all decisions, but not the timing of threads and sockets.
"""

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from pyiscsi_target.client import (
    ConnectionLost,
    Initiator,
    Limits,
    Portal,
    Reservations,
    ReservationType,
    Result,
    Session,
    Status,
    TaskAborted,
    TaskManagement,
)
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.storage.base import BackingStore, Buffer
from pyiscsi_target.storage.file.workers import Workers
from pyiscsi_target.storage.filters import FilterStore

BLOCK_BYTES = 512
WRITE_BYTES = 4096
WRITE_BLOCKS = WRITE_BYTES // BLOCK_BYTES
SLOTS_PER_PATH = 12  # the maximum number of writes in flight per path
PATHS = 2
SLOTS = SLOTS_PER_PATH * PATHS
SLOWEST_S = 0.003
SINGLE_WRITER_TYPES = (ReservationType.WRITE_EXCLUSIVE, ReservationType.EXCLUSIVE_ACCESS)
REFUSALS = (Status.RESERVATION_CONFLICT, Status.TASK_ABORTED, Status.CHECK_CONDITION)


class Violation(AssertionError):
    """A fencing guarantee was violated."""


def require(condition: bool, message: str) -> None:
    if not condition:
        raise Violation(message)


class SlowStore(FilterStore):
    """Completes some writes inline, and others in threads as two delayed halves."""

    def __init__(self, inner: BackingStore, source: random.Random) -> None:
        super().__init__(inner)
        self.slow_share = 0.0
        self.in_progress = self.submitted = 0
        self.submits = False
        self._source = source
        self._workers = Workers("slow")
        self._idle = asyncio.Event()

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return self._source.random() >= self.slow_share and super().write_now(offset_bytes, data)

    def submit_write(self, offset_bytes, data, durable, on_complete, token):
        """Pass half of the writes to the real I/O engine, if `submits`."""

        def completed(completions):
            self.in_progress -= 1
            if not self.in_progress:
                self._idle.set()
            on_complete(completions)

        if not self.submits or self._source.random() < 0.5:
            return False
        if not self.inner.submit_write(offset_bytes, data, durable, completed, token):
            return False
        self.submitted += 1
        self.in_progress += 1
        self._idle.clear()
        return True

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        self.in_progress += 1
        self._idle.clear()
        whole = memoryview(b"".join(data))
        half = len(whole) // 2
        try:
            for start, part in ((0, whole[:half]), (half, whole[half:])):
                await self._workers.run(time.sleep, self._source.random() * SLOWEST_S)
                await super().write(offset_bytes + start, [part], durable=durable)
        finally:
            self.in_progress -= 1
            if not self.in_progress:
                self._idle.set()

    async def idle(self) -> None:
        """Wait until no write is in progress."""
        while self.in_progress:
            await self._idle.wait()

    async def close(self) -> None:
        await self._workers.close()
        await super().close()


@dataclass
class Write:
    """One write of a round. `status` is None if there was no answer."""

    stamp: bytes
    begun_after_good: bool
    status: int | None = None


@dataclass
class Node:
    """A host with two paths. One of them sends data only after an R2T."""

    name: str
    paths: list[Session]
    key: int = 0
    fenced: bool = False  # the preempt of the other node was GOOD
    stopping: bool = False
    acknowledged: int = 0
    writes: dict[int, list[Write]] = field(default_factory=dict)  # by slot

    def stamp(self, slot: int, number: int) -> bytes:
        """Return data that has the node, slot and number in every 16 bytes."""
        words = (self.key, slot, number, ord(self.name))
        return b"".join(word.to_bytes(4) for word in words) * (WRITE_BYTES // 16)

    async def register(self, key: int) -> None:
        """Register on every path, as MPIO does. Reconnects lost paths first."""
        self.key, self.fenced, self.stopping, self.acknowledged = key, False, False, 0
        self.writes = {}
        for path in self.paths:
            if path.closed:
                await path.reconnect()
            await path.ready(0)
            await Reservations(path, 0).register_and_ignore(key)

    async def write_on(self, path: Session, slot: int) -> None:
        """Write to a slot again and again, until writes are refused or the path is lost."""
        history = self.writes[slot] = []
        refusals = 0
        while not self.stopping and refusals < 3:
            write = Write(self.stamp(slot, len(history)), self.fenced)
            history.append(write)
            try:
                result = await path.execute(
                    0, write_16(slot * WRITE_BLOCKS, WRITE_BLOCKS), data_out=write.stamp
                )
            except ConnectionLost, TaskAborted:
                return
            self._note(write, result)
            refusals += not result.good

    def _note(self, write: Write, result: Result) -> None:
        write.status = result.status
        if result.good:
            self.acknowledged += 1
            require(not write.begun_after_good, "a write begun after the fence was acknowledged")
        else:
            require(result.status in REFUSALS, f"a write ended with {result}")

    async def end_all(self) -> None:
        """Abort all commands of this node, with ABORT TASK SET or a new login."""
        for path in self.paths:
            if path.closed:
                await path.reconnect()
            await path.task_management(TaskManagement.ABORT_TASK_SET)


class Rounds:
    """A series of rounds on one disk."""

    def __init__(self, store: SlowStore, nodes: list[Node], source: random.Random) -> None:
        self.store = store
        self.owner, self.challenger = nodes
        self.source = source
        self.number = 0
        self.kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
        self.seen: dict[str, int] = {}  # how often each outcome has happened

    @classmethod
    async def begin(
        cls, portal: Portal, target: str, store: SlowStore, source: random.Random
    ) -> Rounds:
        nodes = []
        for name in "ab":
            paths = []
            for number in range(PATHS):
                unsolicited = number == 0
                limits = Limits(initial_r2t=not unsolicited, immediate_data=unsolicited)
                isid = bytes([0x80, 0, 0, 0, number, ord(name)])
                initiator = Initiator(f"iqn.2026-11.example.test:{name}", isid, limits=limits)
                paths.append(await Session.connect(portal, target, initiator))
            nodes.append(Node(name, paths))
        rounds = cls(store, nodes, source)
        await rounds.owner.register(0xFFFF)
        await Reservations(rounds.owner.paths[0], 0).reserve(0xFFFF, rounds.kind)
        return rounds

    async def play(self) -> None:
        """Run one round. Raises Violation."""
        self.number += 1
        source, owner, challenger = self.source, self.owner, self.challenger
        self.store.slow_share = source.choice((0.0, 0.1, 0.5, 1.0))
        owner_key = owner.key
        await challenger.register(0x1000 + self.number)
        for path in owner.paths:
            await path.ready(0)
        before = await self._read(owner)

        writers = self._start_writers()
        fence = asyncio.create_task(self._fence(owner_key))
        end = asyncio.create_task(self._drop_owner_paths())
        try:
            at_good = await fence
        except Violation:  # the writers may find one too, which asyncio would log as an error
            for task in (*writers, end):
                task.cancel()
            await asyncio.gather(*writers, end, return_exceptions=True)
            raise
        await end
        for _ in range(source.randrange(4)):
            await asyncio.sleep(0)
        await owner.end_all()
        owner.stopping = True
        await asyncio.gather(*writers)
        await self.store.idle()
        later = await self._read(challenger)

        require(later == at_good, "the disk changed after the GOOD of the preempt")
        self._check(before, at_good)
        self._count()
        self.owner, self.challenger = challenger, owner

    def _start_writers(self) -> list[asyncio.Task[None]]:
        depth = self.source.randint(1, SLOTS_PER_PATH)
        paths = 1 if self.kind in SINGLE_WRITER_TYPES else PATHS  # then only one nexus may write
        return [
            asyncio.create_task(self.owner.write_on(path, number * SLOTS_PER_PATH + slot))
            for number, path in enumerate(self.owner.paths[:paths])
            for slot in range(depth)
        ]

    async def _random_delay(self) -> None:
        """Wait for a random number of the owner's writes and of event loop iterations."""
        enough = self.owner.acknowledged + self.source.choice((0, 0, 1, 5, 20))
        iterations = self.source.randrange(60)
        while self.owner.acknowledged < enough or iterations > 0:
            iterations -= 1
            if iterations < -2000:  # the owner has been cut off
                return
            await asyncio.sleep(0)

    async def _fence(self, owner_key: int) -> bytes:
        """Preempt the owner. Return the content of the disk right after that."""
        challenger = self.challenger
        abort = self.source.random() < 0.8
        self.kind = self.source.choice(list(ReservationType))
        await self._random_delay()
        await Reservations(challenger.paths[0], 0).preempt(
            challenger.key, owner_key, self.kind, abort=abort
        )
        self.owner.fenced = True
        # The read would not show this, because it waits for the range locks of such writes.
        require(not self.store.in_progress, "a write was in progress at the GOOD of the preempt")
        return await self._read(challenger)

    async def _drop_owner_paths(self) -> None:
        """Cut none, one or both of the owner's connections, mostly none."""
        cut = self.source.choice((0, 0, 0, 0, 0, 0, 1, 2))
        await self._random_delay()
        for path in self.source.sample(self.owner.paths, cut):
            path.drop()

    async def _read(self, node: Node) -> bytes:
        return await node.paths[0].read(0, 0, SLOTS * WRITE_BLOCKS)

    def _check(self, before: bytes, after: bytes) -> None:
        for slot, history in self.owner.writes.items():
            extent = slice(slot * WRITE_BYTES, (slot + 1) * WRITE_BYTES)
            allowed = [before[extent]]
            for write in history:
                if write.status == Status.GOOD:
                    allowed = [write.stamp]
                elif write.status in (None, Status.TASK_ABORTED):
                    allowed.append(write.stamp)  # it may have been done completely
            require(
                after[extent] in allowed,
                f"round {self.number}, slot {slot}: {after[extent][:32].hex()} ..., not one of "
                + ", ".join(block[:16].hex() for block in allowed),
            )

    def _count(self) -> None:
        """Count the outcomes, so that a test can check that all of them happened."""
        writes = [write for history in self.owner.writes.values() for write in history]
        for name, count in (
            ("acknowledged", sum(write.status == Status.GOOD for write in writes)),
            ("cut off", sum(write.status is None for write in writes)),
            ("conflicts", sum(write.status == Status.RESERVATION_CONFLICT for write in writes)),
            ("attentions", sum(write.status == Status.CHECK_CONDITION for write in writes)),
            ("task aborted", sum(write.status == Status.TASK_ABORTED for write in writes)),
            ("after good", sum(write.begun_after_good for write in writes)),
        ):
            self.seen[name] = self.seen.get(name, 0) + count

    async def end(self) -> None:
        for node in (self.owner, self.challenger):
            for path in node.paths:
                await path.close()
