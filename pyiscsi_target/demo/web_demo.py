"""The demo in the web UI: runs one simulation after another and handles the buttons.

The web UI displays `report`, which is the `demo` key of the status. Button presses arrive as
requests on the control socket.
"""

import asyncio
import random
from collections import deque
from itertools import islice
from typing import cast

from ..admin.control import ControlError, Json
from ..admin.control.requests import DemoRequest
from ..admin.control.schema import DemoAction, DemoReport
from ..client import ClientError
from .incidents import SEED_MAXIMUM, IncidentType, plan
from .outcome import paragraphs
from .scene import Timing
from .server import DemoServer
from .shared_log import DemoFailed
from .story import Event

# The web UI shows only this many events, because button presses can prolong a run indefinitely.
EVENTS_MAXIMUM = 100
# The incident buttons are enabled once the owner has written this many records in a row. After
# fewer writes, the server could only estimate the duration of a failover.
BUSY_RECORDS = 16

# Slow enough to read each sentence, and to press a button before the run ends
WEB_TIMING = Timing(
    lead_s=8.0,
    heartbeat_s=0.5,
    heartbeats_missed=6,
    renew_s=2.0,
    challenge_s=5.0,
    alone_s=5.0,
    refused_s=4.0,
    together_s=12.0,
)

_INCIDENTS = {
    "power": "Power off node {owner}",
    "network": "Disconnect the network",
    "slow": "Slow down the disk",
}
_AGAIN, _ANOTHER = "again", "another"


class WebDemo:
    """Runs simulations until it is cancelled. The first one starts when the page is opened.

    `failures` lists the errors that the simulations have detected.
    """

    def __init__(self, server: DemoServer, seed: int, timing: Timing) -> None:
        self.failures: list[str] = []
        self._server = server
        self._timing = timing
        self._seed = seed
        self._start_requested = asyncio.Event()  # set to start the next run
        self._was_opened = False
        self._prepare()
        server.app.status.demo = self._on_status_request
        server.app.handlers["demo"] = self._on_request

    def _prepare(self) -> None:
        self._story: deque[Event] = deque(maxlen=EVENTS_MAXIMUM)
        self._outcome: list[str] | None = None
        self._simulation = self._server.simulation(plan(self._seed), self._timing, self._on_event)

    def _on_event(self, event: Event) -> None:
        if event.type != "record":  # each node already shows its latest record
            self._story.append(event)

    async def run(self) -> None:
        """Run a simulation on each request. A new request interrupts the current run."""
        while True:
            await self._start_requested.wait()
            self._start_requested.clear()
            self._prepare()
            running = asyncio.create_task(self._perform())
            try:
                await self._start_requested.wait()
            finally:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)
                await self._simulation.close()

    async def _perform(self) -> None:
        try:
            self._outcome = paragraphs(await self._server.perform(self._simulation))
        except (DemoFailed, ClientError) as error:
            self.failures.append(f"seed {self._seed}: {error}")
            self._outcome = [f"The demo failed: {error}"]

    # The web UI

    def _on_status_request(self) -> DemoReport:
        if not self._was_opened:
            self._was_opened = True
            self._start_requested.set()
        return self.report()

    def report(self) -> DemoReport:
        """Return the state to display in the web UI."""
        scene, nodes = self._simulation.scene, self._simulation.nodes.values()
        return {
            "seed": self._seed,
            "nodes": [
                {
                    "name": node.name,
                    "initiator": node.session.initiator.name,
                    "state": node.state,
                    "has_power": node.has_power,
                    "registered": node.registered,
                    "last_record": node.last_record,
                }
                for node in nodes
            ],
            "owner": scene.owner,
            "story": [
                {"at_s": event.at_s, "node": event.node, "type": event.type, "text": event.sentence}
                for event in self._story
            ],
            "actions": self._actions(),
            "outcome": self._outcome,
        }

    def _actions(self) -> list[DemoAction]:
        if self._outcome is not None:
            return [_action(_AGAIN, "Run again"), _action(_ANOTHER, "Run another scenario")]
        scene = self._simulation.scene
        owner = scene.owner or "A"
        last_writers = [*islice(reversed(scene.log.writers.values()), BUSY_RECORDS)]
        is_ready = self._simulation.is_steady and last_writers.count(owner) == BUSY_RECORDS
        return [
            _action(type, label.format(owner=owner), enabled=is_ready)
            for type, label in _INCIDENTS.items()
        ]

    async def _on_request(self, request: DemoRequest) -> Json:
        """Handle a button press. "again" restarts immediately, with `seed` if one is given."""
        action, seed = request.action, request.seed
        if action in _INCIDENTS:
            self._simulation.press(cast(IncidentType, action))
        elif action == _ANOTHER:
            self._restart(random.randint(0, SEED_MAXIMUM))
        elif action == _AGAIN:
            if not 0 <= (seed or 0) <= SEED_MAXIMUM:
                raise ControlError(f"seed: must be a number from 0 to {SEED_MAXIMUM}")
            self._restart(self._seed if seed is None else seed)
        else:
            raise ControlError(f"unknown action {action!r}")
        return {"seed": self._seed}

    def _restart(self, seed: int) -> None:
        self._seed = seed
        self._start_requested.set()


def _action(action: str, label: str, *, enabled: bool = True) -> DemoAction:
    return {"action": action, "label": label, "enabled": enabled}
