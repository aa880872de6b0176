"""The demo on the web page: what the page gets, and what its buttons do."""

import asyncio
from dataclasses import replace

import pytest

from pyiscsi_target.admin.control import ControlError, Json, ask
from pyiscsi_target.client import Reservations
from pyiscsi_target.demo.incidents import CLASSIC_SEED
from pyiscsi_target.demo.server import demo_server
from pyiscsi_target.demo.web_demo import WebDemo
from tests.support.scenarios.fast_failover import FAST

ENDLESS = replace(FAST, lead_s=60.0, together_s=60.0)  # until a button is pressed


class Page:
    """What a browser sees and does."""

    def __init__(self, server):
        self._directory = server.state_dir

    async def look(self):
        demo: Json = (await asyncio.to_thread(ask, self._directory, "status"))["demo"]
        return demo

    async def press(self, action, **more):
        await asyncio.to_thread(ask, self._directory, "demo", action=action, **more)

    async def until(self, condition):
        while not condition(demo := await self.look()):
            pass
        return demo


@pytest.fixture
async def server(tmp_path):
    async with demo_server(tmp_path) as server:
        yield server


def labels(demo):
    return [action["label"] for action in demo["actions"] if action["enabled"]]


@pytest.mark.slow
async def test_it_plays_when_somebody_looks_and_again_when_asked(server):
    stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
    playing = asyncio.create_task(stage.run())
    before = stage.report()
    assert (before["owner"], before["story"], before["outcome"], labels({**before})) == (
        None,
        [],
        None,
        [],
    )
    for _ in range(2):
        demo = await page.until(lambda demo: demo["outcome"])
        assert demo["outcome"][0].startswith("Failover: ")
        assert demo["owner"] == "B"
        assert labels(demo) == ["Run again", "Run another scenario"]
        told = [f"{event['node']} {event['text']}" for event in demo["story"]]
        assert told[0] == "A connects to the disk."
        assert not any("{" in text for text in told)
        await page.press("again")
        await page.until(lambda demo: not demo["outcome"])
    playing.cancel()
    assert not stage.failures


async def test_buttons_and_seeds(server):
    stage, page = WebDemo(server, CLASSIC_SEED, ENDLESS), Page(server)
    playing = asyncio.create_task(stage.run())
    demo = await page.until(labels)
    assert labels(demo) == ["Power off node A", "Disconnect the network", "Slow down the disk"]
    await page.press("power")
    demo = await page.until(lambda demo: demo["owner"] == "B")
    await page.press("again", seed=7)  # as an address with this seed does
    demo = await page.until(lambda demo: demo["owner"] == "A")
    assert (demo["seed"], demo["outcome"]) == (7, None)
    for action, seed in (("again", 10_000), ("again", "x"), ("again", True), ("explode", None)):
        with pytest.raises(ControlError, match=r"seed: must be|unknown action"):
            await page.press(action, seed=seed)
    playing.cancel()


async def test_a_disk_that_fails_is_reported(server, monkeypatch):
    async def nothing(self, *_, **__):
        """Do nothing, with status GOOD."""

    monkeypatch.setattr(Reservations, "clear", nothing)
    stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
    playing = asyncio.create_task(stage.run())
    demo = await page.until(lambda demo: demo["outcome"])
    assert demo["outcome"] == ["The demo failed: a node is still registered after CLEAR"]
    assert stage.failures == [f"seed {CLASSIC_SEED}: a node is still registered after CLEAR"]
    playing.cancel()
