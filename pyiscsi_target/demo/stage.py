"""The demo on the web page: plays one play after the other, and takes the buttons.

The page shows `report`, which is the key `demo` of the status. Its buttons come as requests on the
control socket.
"""

import asyncio
import random
from collections import deque

from ..admin.control import ControlError, Json
from ..admin.schema import DemoAction, DemoReport
from ..client import ClientError
from .incidents import SEED_MAXIMUM, plan
from .outcome import summary
from .scene import Timing
from .server import DemoServer
from .shared_log import DemoFailed
from .story import Event

EVENTS_MAXIMUM = 100  # on the page; who presses many buttons makes a long play

# There is time to read each sentence, and to press a button before the end.
UNHURRIED = Timing(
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
    "power": "Pull the power of node {owner}",
    "network": "Cut the network",
    "slow": "Slow the disk down",
}
_AGAIN, _ANOTHER = "again", "another"


class Stage:
    """Plays until it is cancelled. The first play begins when somebody looks at the page.

    `failures`: what the disk did wrong.
    """

    def __init__(self, server: DemoServer, seed: int, timing: Timing) -> None:
        self.failures: list[str] = []
        self._server = server
        self._timing = timing
        self._seed = seed
        self._begins = asyncio.Event()  # the next play
        self._was_seen = False
        self._prepare()
        server.app.status.demo = self._look
        server.app.handlers["demo"] = self._answer

    def _prepare(self) -> None:
        self._story: deque[Event] = deque(maxlen=EVENTS_MAXIMUM)
        self._outcome: list[str] | None = None
        self._play = self._server.play(plan(self._seed), self._timing, self._tell)

    def _tell(self, event: Event) -> None:
        if event.type != "record":  # the nodes show their last one
            self._story.append(event)

    async def run(self) -> None:
        """Play, and wait for the next play, which may begin before this one is over."""
        while True:
            await self._begins.wait()
            self._begins.clear()
            self._prepare()
            playing = asyncio.create_task(self._perform())
            try:
                await self._begins.wait()
            finally:
                playing.cancel()
                await asyncio.gather(playing, return_exceptions=True)
                await self._play.close()

    async def _perform(self) -> None:
        try:
            self._outcome = summary(await self._server.perform(self._play))
        except (DemoFailed, ClientError) as error:
            self.failures.append(f"seed {self._seed}: {error}")
            self._outcome = [f"The disk has failed: {error}"]

    # The page

    def _look(self) -> DemoReport:
        if not self._was_seen:
            self._was_seen = True
            self._begins.set()
        return self.report()

    def report(self) -> DemoReport:
        """What the page shows."""
        scene, nodes = self._play.scene, self._play.nodes.values()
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
                {"at_s": it.at_s, "node": it.node, "type": it.type, "text": it.sentence}
                for it in self._story
            ],
            "actions": self._actions(),
            "outcome": self._outcome,
        }

    def _actions(self) -> list[DemoAction]:
        if self._outcome is not None:
            return [_action(_AGAIN, "Play it again"), _action(_ANOTHER, "Play another one")]
        owner, is_calm = self._play.scene.owner or "A", self._play.is_calm
        return [
            _action(type, label.format(owner=owner), enabled=is_calm)
            for type, label in _INCIDENTS.items()
        ]

    async def _answer(self, request: Json) -> Json:
        """Press a button. With a `seed`, "again" plays that one, and does not wait for the end."""
        action, seed = request.get("action"), request.get("seed")
        if action in _INCIDENTS:
            self._play.press(action)
        elif action == _ANOTHER:
            self._play_next(random.randint(0, SEED_MAXIMUM))
        elif action == _AGAIN:
            if (
                isinstance(seed, bool)
                or not isinstance(seed, int | None)
                or not 0 <= (seed or 0) <= SEED_MAXIMUM
            ):
                raise ControlError(f"seed: must be a number from 0 to {SEED_MAXIMUM}")
            self._play_next(self._seed if seed is None else seed)
        else:
            raise ControlError(f"unknown action {action!r}")
        return {"seed": self._seed}

    def _play_next(self, seed: int) -> None:
        self._seed = seed
        self._begins.set()


def _action(action: str, label: str, *, enabled: bool = True) -> DemoAction:
    return {"action": action, "label": label, "enabled": enabled}
