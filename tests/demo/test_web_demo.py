"""The demo in the web UI: its status, and its buttons."""

import asyncio
import logging
from dataclasses import replace

import pytest

from pyiscsi_target.admin.control import ControlError, Json, ask
from pyiscsi_target.client import Reservations
from pyiscsi_target.demo.incidents import CLASSIC_SEED
from pyiscsi_target.demo.server import demo_server
from pyiscsi_target.demo.web_demo import BUSY_RECORDS, WebDemo
from tests.support.scenarios.fast_failover import FAST

ENDLESS = replace(FAST, lead_s=60.0, together_s=60.0)  # until a button is pressed


class Page:
    """The control requests that the web UI sends."""

    def __init__(self, server):
        self._directory = server.state_dir

    async def status(self):
        demo: Json = (await asyncio.to_thread(ask, self._directory, "status"))["demo"]
        return demo

    async def press(self, action, **more):
        await asyncio.to_thread(ask, self._directory, "demo", action=action, **more)

    async def until(self, condition):
        while not condition(demo := await self.status()):
            pass
        return demo


@pytest.fixture
async def server(tmp_path):
    async with demo_server(tmp_path) as server:
        yield server


def labels(demo):
    return [action["label"] for action in demo["actions"] if action["enabled"]]


@pytest.mark.slow
async def test_demo_starts_when_viewed_and_restarts_on_request(server):
    stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
    running = asyncio.create_task(stage.run())
    before = stage.report()
    assert (before["owner"], before["story"], before["outcome"], labels({**before})) == (
        None,
        [],
        None,
        ["Take control", "Finish"],
    )
    for _ in range(2):
        demo = await page.until(lambda demo: demo["outcome"])
        assert demo["outcome"][0].startswith("Failover: ")
        assert demo["owner"] == "B"
        assert labels(demo) == ["Run again", "Run another scenario"]
        lines = [f"{event['node']} {event['text']}" for event in demo["story"]]
        assert lines[0] == "A connects to the disk."
        assert not any("{" in text for text in lines)
        await page.press("again")
        await page.until(lambda demo: not demo["outcome"])
    running.cancel()
    assert not stage.failures


async def test_buttons_cause_incidents_and_seeds_are_validated(server):
    stage, page = WebDemo(server, CLASSIC_SEED, ENDLESS), Page(server)
    running = asyncio.create_task(stage.run())
    demo = await page.until(lambda demo: "Power off node A" in labels(demo))
    assert labels(demo)[1:] == [
        "Disconnect the network",
        "Slow down the disk",
        "Take control",
        "Finish",
    ]
    assert demo["nodes"][0]["last_record"] >= BUSY_RECORDS
    await page.press("power")
    demo = await page.until(lambda demo: demo["owner"] == "B")
    assert demo["is_controlled"]
    await page.press("again", seed=7)
    demo = await page.until(lambda demo: demo["owner"] == "A")
    assert (demo["seed"], demo["outcome"], demo["is_controlled"]) == (7, None, False)
    for action, seed in (("again", 10_000), ("again", "x"), ("again", True), ("explode", None)):
        with pytest.raises(ControlError, match=r"seed: must be|unknown action"):
            await page.press(action, seed=seed)
    running.cancel()


async def test_presenter_takes_control_before_the_run_starts_and_finishes_it(server):
    stage, page = WebDemo(server, CLASSIC_SEED, replace(FAST, lead_s=0.0)), Page(server)
    await page.press("control")
    running = asyncio.create_task(stage.run())
    demo = await page.until(lambda demo: "Power off node A" in labels(demo))
    assert (demo["is_network_cut"], labels(demo)[3:]) == (False, ["Finish"])
    await page.press("finish")
    demo = await page.until(lambda demo: demo["outcome"])
    last_record = demo["nodes"][0]["last_record"]
    assert demo["outcome"] == [f"All {last_record} records are on the disk, unchanged."]
    await page.press("open", seed=7)
    assert stage.report()["seed"] == 7
    running.cancel()


@pytest.mark.parametrize("failovers", [pytest.param(0, marks=pytest.mark.slow), 1])
async def test_running_again_preempts_nothing_and_shows_no_failover(server, failovers):
    stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
    if not failovers:
        await page.press("finish")
    running = asyncio.create_task(stage.run())
    await page.until(lambda demo: demo["outcome"])
    for action in ("again", "finish"):
        await page.press(action)
    await page.until(lambda demo: demo["outcome"])
    status = server.app.status.report()
    running.cancel()
    removals = [event for event in status["events"] if event.get("removed")]
    assert (len(removals), len(status["failovers"]), stage.failures) == (failovers, 0, [])


async def test_url_selects_a_run_unless_a_presenter_controls_one(server):
    stage, page = WebDemo(server, CLASSIC_SEED, ENDLESS), Page(server)
    await page.press("open", seed=7)
    await page.press("control")
    await page.press("open", seed=CLASSIC_SEED)
    assert (stage.report()["seed"], stage.report()["is_controlled"]) == (7, True)


@pytest.mark.parametrize(
    "first", ["starting", "pressed", pytest.param("planned", marks=pytest.mark.slow)]
)
async def test_press_is_rejected_unless_the_cluster_is_ready(server, first):
    timing = replace(FAST if first == "planned" else ENDLESS, alone_s=60.0)
    stage, page = WebDemo(server, CLASSIC_SEED, timing), Page(server)
    running = asyncio.create_task(asyncio.sleep(0) if first == "starting" else stage.run())
    if first == "pressed":
        await page.until(lambda demo: "Power off node A" in labels(demo))
        await page.press("power")
    elif first == "planned":
        await page.until(lambda demo: demo["owner"] == "B")
    with pytest.raises(ControlError, match="not ready"):
        await page.press("slow")
    assert stage.report()["is_controlled"] == (first == "pressed")
    running.cancel()


async def test_ended_run_has_logged_its_failover_and_cannot_be_controlled(tmp_path, caplog):
    caplog.set_level(logging.WARNING)  # as in a process that has not configured its log
    async with demo_server(tmp_path) as server:
        stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
        running = asyncio.create_task(stage.run())
        await page.until(lambda demo: demo["outcome"])
        assert "failover" in [event["event"] for event in server.app.status.report()["events"]]
        for action in ("power", "control"):
            with pytest.raises(ControlError, match="ended"):
                await page.press(action)
        await page.press("finish")
        assert not stage.report()["is_controlled"]
        running.cancel()


async def test_a_disk_that_fails_is_reported(server, monkeypatch):
    async def do_nothing(self, *_, **__):
        """Do nothing, with status GOOD."""

    monkeypatch.setattr(Reservations, "clear", do_nothing)
    stage, page = WebDemo(server, CLASSIC_SEED, FAST), Page(server)
    running = asyncio.create_task(stage.run())
    demo = await page.until(lambda demo: demo["outcome"])
    assert demo["outcome"] == ["The demo failed: a node is still registered after CLEAR"]
    assert stage.failures == [f"seed {CLASSIC_SEED}: a node is still registered after CLEAR"]
    running.cancel()
