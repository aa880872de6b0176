"""The demo in the web UI: runs one simulation after another and handles the buttons.

The web UI displays `report`, which is the `demo` key of the status. Button presses arrive as
requests on the control socket.
"""

import asyncio
import random
import time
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
_CONTROL, _FINISH = "control", "finish"
_AGAIN, _ANOTHER = "again", "another"
_OPEN = "open"  # not a button: a tab has opened a URL with a seed


class _Run:
    """A simulation, and what the web UI shows of it. It accepts button presses before it starts."""

    def __init__(self, server: DemoServer, seed: int, timing: Timing) -> None:
        self.seed = seed
        self.story: deque[Event] = deque(maxlen=EVENTS_MAXIMUM)
        self.outcome: list[str] | None = None
        self.simulation = server.simulation(plan(seed), timing, self._on_event)

    def _on_event(self, event: Event) -> None:
        if event.type != "record":  # each node already shows its latest record
            self.story.append(event)


class WebDemo:
    """Runs simulations until it is cancelled. The first one starts when the page is opened.

    `failures` lists the errors that the simulations have detected.
    """

    def __init__(self, server: DemoServer, seed: int, timing: Timing) -> None:
        self.failures: list[str] = []
        self._server = server
        self._timing = timing
        self._run = _Run(server, seed, timing)
        self._start_requested = asyncio.Event()  # set to start the next run
        self._was_opened = False
        server.app.status.demo = self._on_status_request
        server.app.handlers["demo"] = self._on_request

    async def run(self) -> None:
        """Run a simulation on each request. A new request interrupts the current run."""
        while True:
            await self._start_requested.wait()
            self._start_requested.clear()
            run = self._run
            running = asyncio.create_task(self._perform(run))
            try:
                await self._start_requested.wait()
            finally:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)
                await run.simulation.close()

    async def _perform(self, run: _Run) -> None:
        try:
            run.outcome = paragraphs(await self._server.perform(run.simulation))
        except (DemoFailed, ClientError) as error:
            self.failures.append(f"seed {run.seed}: {error}")
            run.outcome = [f"The demo failed: {error}"]

    # The web UI

    def _on_status_request(self) -> DemoReport:
        if not self._was_opened:
            self._was_opened = True
            self._start_requested.set()
        return self.report()

    def report(self) -> DemoReport:
        """Return the state to display in the web UI."""
        simulation = self._run.simulation
        return {
            "seed": self._run.seed,
            "nodes": [
                {
                    "name": node.name,
                    "initiator": node.session.initiator.name,
                    "state": node.state,
                    "has_power": node.has_power,
                    "registered": node.registered,
                    "last_record": node.last_record,
                }
                for node in simulation.nodes.values()
            ],
            "owner": simulation.scene.owner,
            "is_network_cut": simulation.is_network_cut,
            "is_controlled": simulation.is_controlled,
            "story": [
                {"at_s": event.at_s, "node": event.node, "type": event.type, "text": event.sentence}
                for event in self._run.story
            ],
            "actions": self._actions(),
            "outcome": self._run.outcome,
        }

    def _is_ready(self) -> bool:
        """Return whether a failure may begin: its time is measured only if the owner is busy."""
        simulation = self._run.simulation
        last_writers = [*islice(reversed(simulation.scene.log.writers.values()), BUSY_RECORDS)]
        is_busy = last_writers.count(simulation.scene.owner or "A") == BUSY_RECORDS
        return simulation.accepts_press and is_busy

    def _actions(self) -> list[DemoAction]:
        if self._run.outcome is not None:
            return [_action(_AGAIN, "Run again"), _action(_ANOTHER, "Run another scenario")]
        simulation = self._run.simulation
        owner = simulation.scene.owner or "A"
        incidents = [
            _action(type, label.format(owner=owner), enabled=self._is_ready())
            for type, label in _INCIDENTS.items()
        ]
        # These are separate buttons, so that a second click on the first cannot end the run.
        return [
            *incidents,
            _action(_CONTROL, "Take control", enabled=not simulation.is_controlled),
            _action(_FINISH, "Finish", enabled=not simulation.is_finishing),
        ]

    async def _on_request(self, request: DemoRequest) -> Json:
        """Handle a button press. "again" restarts immediately, with `seed` if one is given.

        "open" starts the run of another `seed`, but never replaces one that a presenter controls.
        """
        action, seed = request.action, request.seed
        simulation = self._run.simulation
        if not 0 <= (seed or 0) <= SEED_MAXIMUM:
            raise ControlError(f"seed: must be a number from 0 to {SEED_MAXIMUM}")
        # The buttons are up to a second behind, so they may still look enabled.
        if simulation.is_ending and action in (*_INCIDENTS, _CONTROL):
            raise ControlError('this run has just ended; select "Run again"')
        if action in _INCIDENTS:
            if not self._is_ready():
                raise ControlError("the cluster was not ready for that failure; try again")
            simulation.press(cast(IncidentType, action))
        elif action == _CONTROL:
            simulation.take_control()
        elif action == _FINISH:
            if not simulation.is_ending:
                simulation.finish()
        elif action == _OPEN:
            is_presented = simulation.is_controlled and self._run.outcome is None
            if seed is not None and seed != self._run.seed and not is_presented:
                self._restart(seed)
        elif action == _ANOTHER:
            self._restart(random.randint(0, SEED_MAXIMUM))
        elif action == _AGAIN:
            self._restart(self._run.seed if seed is None else seed)
        else:
            raise ControlError(f"unknown action {action!r}")
        return {"seed": self._run.seed}

    def _restart(self, seed: int) -> None:
        self._run = _Run(self._server, seed, self._timing)
        self._server.app.status.failovers_since_s = time.time()
        self._was_opened = True  # so that the first status request does not start this run again
        self._start_requested.set()


def _action(action: str, label: str, *, enabled: bool = True) -> DemoAction:
    return {"action": action, "label": label, "enabled": enabled}
