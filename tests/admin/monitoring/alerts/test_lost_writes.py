"""The alert for hosts that may have lost writes when the server lost power."""

import asyncio
import json
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.actions.all import action_of
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.monitoring.alerts import lost_writes
from pyiscsi_target.admin.monitoring.alerts.lost_writes import DOCUMENT, REPORTED_S
from pyiscsi_target.cli import main
from pyiscsi_target.state.store import StateReader, StateStore
from tests.admin.monitoring.alerts.test_alerts import alerts, run
from tests.support.frontends.commands import fails, succeeds
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, Live, config_of, serving
from tests.support.storage.vhdx_disks import child_of_full_image, kill_after_writes

Start = Callable[..., AbstractAsyncContextManager[Live]]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Run a server with the given boot ID. With `killed`, simulate an unclean shutdown."""

    @asynccontextmanager
    async def started(boot_id, *, killed=False, **disk):
        monkeypatch.setattr(lost_writes, "read_boot_id", lambda: boot_id)
        disks = {"disk": {"path": "disk.img", "size": MIB, **disk}}
        state = tmp_path / "state"
        async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
            yield live
            stored = StateReader(state).load(DOCUMENT)
        if killed and stored is not None:
            with closing(StateStore(state)) as store:
                store.save(DOCUMENT, stored)

    return started


async def connect(live):
    """Log in, and wait until the server has recorded the host, if it records hosts."""
    await live.log_in()
    live.app.status.measure(0)
    wanted = live.app._lost_writes._document
    store = StateReader(live.app.running.config.server.state_dir)
    await live.until(lambda: not wanted["hosts"] or store.load(DOCUMENT) == wanted)


@pytest.mark.slow
async def test_host_that_reconnects_after_a_power_failure_raises_an_alert(start):
    """The alert remains until the operator clears it."""
    async with start("first", killed=True) as live:
        await connect(live)
    async with start("second") as live:
        live.app.status.measure(0)
        assert await alerts(live) == []
        await connect(live)
        (alert,) = await alerts(live)
        assert (alert["kind"], alert["initiator"]) == ("writes_lost", INITIATOR)
        assert [event["kind"] for event in live.events("problem")] == ["writes_lost"]
    async with start("third") as live:  # after a clean shutdown
        await connect(live)
        (alert,) = await alerts(live)
        (remedy,) = alert["actions"]
        action = action_of({"action": remedy["action"], **remedy["arguments"]})
        context = ActionContext(live.app._file, dry_run=True, from_web_ui=True)
        assert (await asyncio.to_thread(action.run, context)).changes
        assert "Cleared the lost-writes alert" in await run(alert)
        assert await alerts(live) == []
        live.app.status.measure(0)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("name", [INITIATOR.upper(), INITIATOR.partition(":")[2].title()])
async def test_the_alert_is_cleared_by_any_form_of_the_name(start, tmp_path, name):
    async with start("first", killed=True) as live:
        await connect(live)
    async with start("second") as live:
        await connect(live)
        words = ["reservations", str(tmp_path / "config.toml"), "--clear-lost", name, "--json"]
        result = await asyncio.to_thread(CliRunner().invoke, main, words)
        assert json.loads(result.stdout) == {"cleared": INITIATOR}
        assert await alerts(live) == []


def stored_losses(tmp_path):
    return list(StateReader(tmp_path / "state").load(DOCUMENT)["lost"])


@pytest.mark.slow
async def test_changes_in_consecutive_updates_are_all_stored(start, tmp_path):
    async with start("first") as live:
        await connect(live)
        tracker = live.app._lost_writes
        tracker._disks.lost_writers.add(INITIATOR)
        live.app.status.measure(0)
        await live.until(lambda: stored_losses(tmp_path) == [INITIATOR])
        assert tracker.dismiss(INITIATOR)
        live.app.status.measure(0)
        await live.until(lambda: stored_losses(tmp_path) == [])


@pytest.mark.slow
@pytest.mark.parametrize("reconnects", [True, False])
async def test_alert_cleared_just_before_a_shutdown_stays_cleared(start, tmp_path, reconnects):
    async with start("first", killed=True) as live:
        await connect(live)
    async with start("second") as live:
        live.app.status.measure(0)
        await live.until(lambda: stored_losses(tmp_path) == [INITIATOR])
        if reconnects:
            await connect(live)
        live.app.status.measure(0)
        assert live.app._lost_writes.dismiss(INITIATOR)
    assert StateReader(tmp_path / "state").load(DOCUMENT)["hosts"] == []
    assert stored_losses(tmp_path) == []


@pytest.mark.slow
async def test_loss_survives_a_shutdown_before_the_first_update(start, tmp_path, monkeypatch):
    async with start("first", killed=True) as live:
        await connect(live)
    monkeypatch.setattr(lost_writes.LostWrites, "update", lambda *_: None)
    async with start("second"):
        pass
    assert stored_losses(tmp_path) == [INITIATOR]


@pytest.mark.slow
async def test_alert_expires_after_a_day(start, monkeypatch):
    async with start("first", killed=True) as live:
        await connect(live)
    async with start("second") as live:
        await connect(live)
        assert await alerts(live)
        tomorrow = time.time() + REPORTED_S
        monkeypatch.setattr(lost_writes.time, "time", lambda: tomorrow)
        live.app.status.measure(0)
        assert await alerts(live) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("killed", "boot_id", "write_cache"),
    [(False, "second", True), (True, "first", True), (True, "second", False)],
    ids=["clean shutdown", "killed server", "no write cache"],
)
async def test_no_alert_is_raised_if_no_write_can_have_been_lost(
    start, killed, boot_id, write_cache
):
    async with start("first", killed=killed, write_cache=write_cache) as live:
        await connect(live)
    async with start(boot_id, write_cache=write_cache) as live:
        await connect(live)
        assert await alerts(live) == []


@pytest.mark.slow
async def test_writes_that_a_journal_has_lost_raise_the_alert_once(start, tmp_path):
    """The drive has lost its cache without a reboot. A run without hosts keeps the evidence."""
    child, page = tmp_path / "child.vhdx", b"lost" * 1024
    await asyncio.to_thread(child_of_full_image, child, MIB)
    await kill_after_writes(child, {0: page})
    child.write_bytes(child.read_bytes().replace(page, bytes(len(page))))
    async with start("same", path=child.name) as live:
        live.app.status.measure(0)
    async with start("same", path=child.name) as live:
        await connect(live)
        (alert,) = await alerts(live)
        assert (alert["kind"], alert["initiator"]) == ("writes_lost", INITIATOR)
        await live.until(lambda: not (tmp_path / "child.vhdx.journal").exists())
        dismiss = "status", tmp_path / "config.toml", "--dismiss"
        assert f"writes_lost:{INITIATOR}" in await fails(*dismiss, INITIATOR, status=1)
        await succeeds(*dismiss, f"writes_lost:{INITIATOR}")
        live.app.status.measure(0)
        assert await alerts(live) == []
