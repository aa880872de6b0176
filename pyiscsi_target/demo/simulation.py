"""The simulation: two cluster nodes share a real disk while failures are injected.

Node A owns the quorum disk and writes numbered records. The nodes follow their arbitration rules
(see `node`) while the simulation powers them off, partitions their network or slows down the disk.
At every takeover and at the end, the disk must contain every acknowledged record and nothing else,
so a write from a fenced node is detected. Any violation raises DemoFailed.

The planned incidents occur one after another, and then the run ends. Once a presenter has taken
control, only `press` starts an incident, and only `finish` ends the run.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable

from ..client import Portal
from . import story
from .incidents import Incident, IncidentType
from .node import Node
from .outcome import Kept, Outcome
from .scene import Scene, Timing
from .shared_log import expect
from .story import Event

RECOVERY_MAXIMUM_S = 60.0  # how long the nodes may take to recover from an incident

SlowDisk = Callable[[float], Callable[[], object]]  # takes a latency; returns an undo function


class Simulation:
    """One run of the demo. While it runs, `nodes` and `scene` expose its state."""

    def __init__(
        self,
        portal: Portal,
        *,
        incidents: Iterable[Incident],
        slow_disk: SlowDisk,
        timing: Timing,
        on_event: Callable[[Event], None],
    ) -> None:
        self.scene = Scene(timing, on_event)
        self.nodes = {name: Node(name, portal, self.scene) for name in "AB"}
        self.nodes["A"].other, self.nodes["B"].other = self.nodes["B"], self.nodes["A"]
        self.is_controlled = False
        self.is_finishing = False
        self.is_ending = False  # too late for a presenter to take control
        self.is_network_cut = False
        self._planned = deque(incidents)
        self._pressed: Incident | None = None
        self._in_incident = True  # also true during startup
        self._slow_disk = slow_disk
        self._tasks: dict[str, asyncio.Task[None]] = {}  # by node

    async def run(self) -> Outcome:
        """Run to completion. The nodes stay connected until `close`, unless the run fails.

        Raises DemoFailed, ClientError.
        """
        self.scene.start()
        heartbeats = asyncio.create_task(self._send_heartbeats())
        try:
            await self._begin()
            while (incident := await self._next_incident()) is not None:
                await self._run_incident(incident)
            return await self._end()
        except BaseException:
            await self.close()
            raise
        finally:
            self.is_ending = True
            heartbeats.cancel()
            await asyncio.gather(heartbeats, return_exceptions=True)

    async def close(self) -> None:
        """Stop the nodes, and close their sessions. Idempotent."""
        await asyncio.gather(*map(self._stop, self.nodes), return_exceptions=True)
        for node in self.nodes.values():
            await node.session.close()

    # Web UI buttons

    @property
    def is_steady(self) -> bool:
        """Whether the log has started, both nodes are healthy, and no incident is in progress."""
        is_healthy = all(node.is_healthy for node in self.nodes.values())
        return is_healthy and bool(self.scene.log.writers) and not self._in_incident

    @property
    def accepts_press(self) -> bool:
        """Whether `press` would start an incident now."""
        if self.is_finishing or self.is_ending:
            return False
        return self.is_steady and self._pressed is None

    def take_control(self) -> None:
        """Cancel the planned incidents and the end of the run. The current incident completes."""
        self.is_controlled = True

    def press(self, type: IncidentType) -> None:
        """Take control, and start an incident unless one is in progress.

        A power failure affects the owner.
        """
        self.take_control()
        if self.accepts_press and self.scene.owner is not None:
            self._pressed = Incident(type, self.scene.owner)

    def finish(self) -> None:
        """End the run as soon as both nodes are healthy."""
        self.take_control()
        self.is_finishing = True

    # Lifecycle

    async def _begin(self) -> None:
        a, b = self.nodes.values()
        await a.log_in()
        await b.log_in()
        await a.clear_disk()
        expect(not await a.keys(), "a node is still registered after CLEAR")
        a.emit(story.LOGS_IN)
        b.emit(story.LOGS_IN)
        for node in (a, b):
            await node.register()
        expect(
            await b.keys() == {a.key, b.key},
            "the registered keys do not match the keys of the two nodes",
        )
        await a.reserve()
        expect(await b.sees_owner(a), "node B does not see the reservation of node A")
        for node in (a, b):
            self._start(node)
        self._in_incident = False

    async def _next_incident(self) -> Incident | None:
        """Wait for the next incident. Return None to end the run, once both nodes are healthy."""
        timing, now_s = self.scene.timing, self.scene.now_s
        planned = self._planned[0] if self._planned else None
        length_s = planned.wait * timing.lead_s if planned else timing.together_s
        latest_s = now_s() + length_s + RECOVERY_MAXIMUM_S
        steady_since_s = now_s()
        while self._pressed is None:
            checked_at_s = now_s()
            if not self.is_steady:
                steady_since_s = checked_at_s
            elif self.is_finishing:
                return None
            elif self.is_controlled:
                latest_s = checked_at_s + RECOVERY_MAXIMUM_S
            left_s = math.inf if self.is_controlled else steady_since_s + length_s - checked_at_s
            if left_s <= 0:
                return self._planned.popleft() if planned else None
            expect(checked_at_s < latest_s, "the nodes did not recover")
            await self._wait(min(left_s, timing.heartbeat_s / 2))
        pressed, self._pressed = self._pressed, None
        return pressed

    async def _end(self) -> Outcome:
        self.is_ending = True
        async with self.scene.log.lock:
            await asyncio.gather(*map(self._stop, self.nodes))
        owner = self.nodes[self.scene.owner or ""]
        reader = owner.other
        expect(await reader.sees_owner(owner), f"node {owner.name} has lost its reservation")
        count = await self.scene.log.check(reader.session)
        reader.emit(story.READS_ALL, count=count)
        return Outcome(
            [*self.scene.results],
            self.scene.log.last_number,
            omitted_results=self.scene.result_count - len(self.scene.results),
            retired_records=self.scene.log.retired,
        )

    # Node tasks

    def _start(self, node: Node) -> None:
        self._tasks[node.name] = asyncio.create_task(node.run())

    async def _stop(self, name: str) -> None:
        """Cancel a node's task, and re-raise its exception if it has failed."""
        if task := self._tasks.pop(name, None):
            task.cancel()
            (error,) = await asyncio.gather(task, return_exceptions=True)
            if isinstance(error, Exception):
                raise error

    async def _wait(self, length_s: float) -> None:
        """Let the nodes run for `length_s`, and re-raise their exceptions."""
        ended, _ = await asyncio.wait(
            self._tasks.values(), timeout=length_s, return_when=asyncio.FIRST_COMPLETED
        )
        for task in ended:
            task.result()

    async def _wait_for_fencing(self) -> None:
        """Wait until one node is fenced and the other has been writing for `Timing.alone_s`."""
        latest_s = self.scene.now_s() + RECOVERY_MAXIMUM_S
        while self.scene.pending_takeover or all(
            node.registered or node.challenging for node in self.nodes.values()
        ):
            await self._wait(self.scene.timing.heartbeat_s / 2)
            expect(
                self.scene.now_s() < latest_s, "the nodes did not finish arbitrating for the disk"
            )
        await self._wait(self.scene.timing.alone_s)

    async def _send_heartbeats(self) -> None:
        """Deliver heartbeats between the nodes."""
        while True:
            for node in self.nodes.values():
                node.on_heartbeat(heard=node.other.has_power and not self.is_network_cut)
            await asyncio.sleep(self.scene.timing.heartbeat_s)

    # Fault injection

    async def _run_incident(self, incident: Incident) -> None:
        """Inject a failure, and clear it again."""
        owner = self.nodes[self.scene.owner or ""]
        results_before = self.scene.result_count
        self._in_incident = True
        match incident.type:
            case "power":
                await self._fail_power(self.nodes[incident.node])
            case "network":
                await self._cut_network(owner)
            case "slow":
                await self._slow_down(owner)
        self._in_incident = False
        if self.scene.result_count == results_before:
            self.scene.add_result(Kept(incident.type, owner.name, owner.other.name))

    async def _fail_power(self, node: Node) -> None:
        async with self.scene.log.lock:  # ensures that no other write is in flight
            await self._stop(node.name)
            node.lose_power()
        if self.scene.owner == node.name:
            await self._wait_for_fencing()
        else:
            await self._wait(self.scene.timing.incident_s)
        await node.log_in()
        node.emit(story.HAS_POWER)
        self._start(node)

    async def _cut_network(self, owner: Node) -> None:
        self.is_network_cut = True
        owner.emit(story.NETWORK_CUT)
        await self._wait_for_fencing()
        self.is_network_cut = False
        owner.emit(story.NETWORK_BACK)

    async def _slow_down(self, owner: Node) -> None:
        latency_s = self.scene.timing.slow_s
        end = self._slow_disk(latency_s)
        try:
            owner.emit(story.DISK_SLOW, latency_s=latency_s)
            await self._wait(self.scene.timing.incident_s)
        finally:
            end()
        owner.emit(story.DISK_FAST)
