"""What the server remembers across restarts."""

import asyncio
import gzip
import json
import logging
import shutil
import time

import pytest

from pyiscsi_target.admin.monitoring import notifier, recorder
from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.history import files, last_run
from pyiscsi_target.admin.monitoring.history.last_run import LastRun
from pyiscsi_target.admin.monitoring.recent_events import EVENTS_MAX, RecentEvents
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.log import log_event
from tests.support.frontends.commands import fails, succeeds
from tests.support.protocol.reserving import PREEMPT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving

NAMES = [f"iqn.2026-11.lab.example:node{number}" for number in (1, 2)]
FILES = (recorder.EVENTS_FILE, recorder.GRAPHS_FILE, recorder.PATHS_FILE, last_run.FILE)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(recorder, "EVENTS_S", 0.01)
    monkeypatch.setattr(notifier, "COLLECT_S", 0)


async def fail_over(live):
    old, new = [await live.log_in(initiator=name) for name in NAMES]
    await reserve_out(old, REGISTER, 0, 1)
    await reserve_out(new, REGISTER, 0, 2)
    await reserve_out(old, RESERVE, 1)
    await old.command(write_16(0, 1), data=bytes(512))
    await reserve_out(new, PREEMPT, 2, 1)
    await new.ready()
    await new.command(write_16(0, 1), data=bytes(512))
    live.app.status.measure(0.0)


def names(live):
    return [event["event"] for event in live.app._events.later_than(0)]


@pytest.mark.slow
async def test_events_failovers_and_graphs_survive_a_restart(tmp_path):
    mail = tmp_path / "mail"
    config = config_of(tmp_path, server={"on_problem": ["sh", "-c", f"cat >> {mail}"]})
    async with serving(config, tmp_path) as live:
        await fail_over(live)
        (failover,) = live.app.status.report()["failovers"]
        await live.until(lambda: mail.exists() and "node1." in mail.read_text())
        assert 'node2 has taken over disk "disk" from node1.' in mail.read_text()
    async with serving(config, tmp_path) as live:
        live.app.status.measure(0.0)
        assert not live.app.alerts.notifier._queue.takeovers
        assert live.app.status.report()["failovers"] == [failover]
        assert (names(live).count("ready"), names(live).count("failover")) == (2, 1)
        assert "unclean_stop" not in names(live)
        for span in ("minutes", "hour", "day"):
            samples = live.app.status.samples.of_disk("disk", span)["samples"]
            assert any(writes for _, _, writes, *_ in samples)


@pytest.mark.slow
async def test_failover_of_an_earlier_release_keeps_its_record_and_has_no_duration(tmp_path):
    config = config_of(tmp_path)
    config.server.state_dir.mkdir()
    path = config.server.state_dir / recorder.EVENTS_FILE
    old, new = NAMES
    steps = [[100.0, "last_write", old], [107.0, "preempted", new], [109.0, "first_write", new]]
    released = ["failover", ["disk", old, new, steps]]
    files.write_records(path, [released])
    async with serving(config, tmp_path) as live:
        await fail_over(live)
        earlier, _ = live.app.status.report()["failovers"]
        assert (earlier["gap_s"], earlier["duration_s"], earlier["was_busy"]) == (9, None, True)
    first, second = [record for record in files.read_records(path) if record[0] == "failover"]
    assert first == released
    assert len(second[1]) == len(released[1])  # or a downgrade would discard the whole history


@pytest.mark.parametrize(("began_s", "was_busy"), [(101.0, True), (104.0, False)])
def test_failover_that_df433d95_recorded_keeps_its_figures(began_s, was_busy):
    old, new = NAMES
    steps = [[100.0, "last_write", old], [107.0, "preempted", new], [109.0, "first_write", new]]
    records = [("failover", ["disk", old, new, steps]), ("failover_began", began_s)]
    (failover,) = recorder._parse(records).failovers.values()
    assert (failover.duration_s, failover.gap_s) == (107 - began_s, 9)
    assert (failover.was_busy(200.0), failover.is_estimate) == (was_busy, False)


@pytest.mark.slow
async def test_a_crash_loop_is_reported_once_and_displaces_nothing(tmp_path):
    mail, full = tmp_path / "mail", Alert("disk_full", "No space.", "Free some.")
    config = config_of(tmp_path, server={"on_problem": ["sh", "-c", f"cat >> {mail}"]})
    async with serving(config, tmp_path):
        pass
    LastRun(config.server.state_dir).begin(0.0, has_recipients=True)  # and it never ends
    for number in range(3):
        async with serving(config, tmp_path) as live:
            other = Alert(
                ("two_writers", "disk_hangs", "disk_errors")[number], f"Run {number}.", ""
            )
            live.app.alerts.notifier.add([full, other], [], [])
            await live.until(lambda: mail.exists() and other.text in mail.read_text())  # noqa: B023
            events = live.app._events.later_than(0)
            running = (config.server.state_dir / last_run.FILE).read_bytes()
        (config.server.state_dir / last_run.FILE).write_bytes(running)
    assert [one.get("count") for one in events if one["event"] == "unclean_stop"] == [None] * 3
    assert mail.read_text().count("\nCritical: No space.") == 1
    assert mail.read_text().count("\nWarning: The server stopped unexpectedly") == 1


async def test_a_crash_is_a_warning_until_it_is_dismissed(tmp_path):
    config = config_of(tmp_path)
    dismiss = ("status", tmp_path / "config.toml", "--dismiss", "crash")
    async with serving(config, tmp_path):
        record = json.loads((config.server.state_dir / last_run.FILE).read_bytes())
    del record["undismissed"]  # as an earlier release left it
    (config.server.state_dir / last_run.FILE).write_text(json.dumps(record))
    async with serving(config, tmp_path) as live:
        await succeeds(*dismiss, "--dry-run")
        status = live.app.status.report()
        assert (status["health"], status["problems"], status["summary"]) == ("warning", [], [])
    async with serving(config, tmp_path) as live:
        assert [alert.kind for alert in live.app.alerts.find()] == ["unclean_stop"]
        assert json.loads((await succeeds(*dismiss, "--json")).stdout)["alert"] == "crash"
    async with serving(config, tmp_path) as live:
        assert live.app.status.report()["health"] == "healthy"
        assert "now: none" in await fails(*dismiss, status=1)


def test_later_crashes_are_reported_together_after_an_hour(tmp_path, monkeypatch):
    reports = []
    for _ in range(5):
        run = LastRun(tmp_path)
        run.begin(0.0, has_recipients=True)
        reports.append(run.report(set()))
    assert [bool(one) for one in reports] == [False, True, False, False, False]
    later_s = time.time() + last_run.QUIET_S
    monkeypatch.setattr(time, "time", lambda: later_s)
    assert "3 times" in str(run.report(set()))
    assert not run.is_report_due()


@pytest.mark.slow
async def test_an_idle_server_writes_nothing_even_if_strangers_connect(tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(recorder, "write_records", lambda path, records: written.append([*records]))
    async with serving(config_of(tmp_path), tmp_path) as live:
        await live.until(lambda: "'ready'" in str(written))
        written.clear()
        for number in range(2 * EVENTS_MAX):
            fields = {"peer": f"192.0.2.{number % 250}:1", "initiator": f"iqn.{number}"}
            log_event(logging.getLogger("pyiscsi_target.x"), logging.INFO, "login_denied", **fields)
        live.app.status.measure(0.0)
        await asyncio.sleep(10 * recorder.EVENTS_S)
        assert not written
    assert "login_denied" not in str(written)


def test_the_history_is_bounded_and_keeps_failovers():
    events = RecentEvents()
    names = ["failover", *["reloaded"] * 2 * EVENTS_MAX]
    common = {"time": "2026-01-01T00:00:00.000Z", "level": "info", "text": "x" * 5000}
    events.restore({**common, "event": name, "number": 1} for name in names)
    first, *others = events.important()
    assert (first["event"], len(others), len(str(first)) < 2000) == ("failover", EVENTS_MAX, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content",
    [b"", b"\x1f\x8b\x08garbage", gzip.compress(b'["event", {"time": 5}]\n[1]'), None],
    ids=["empty", "garbage", "wrong records", "directory"],
)
async def test_the_server_serves_despite_a_damaged_history(tmp_path, content):
    config = config_of(tmp_path)
    config.server.state_dir.mkdir(exist_ok=True)
    for name in FILES:
        path = config.server.state_dir / name
        path.mkdir() if content is None else path.write_bytes(content)
    async with serving(config, tmp_path) as live:
        await fail_over(live)
        assert len(live.app.status.report()["failovers"]) == 1
        assert "unclean_stop" not in names(live)
    if content is not None:
        assert files.read_records(config.server.state_dir / recorder.EVENTS_FILE)


@pytest.mark.slow
async def test_a_full_drive_gets_no_history_but_a_stop_is_still_clean(tmp_path, monkeypatch):
    config, usage = config_of(tmp_path), shutil.disk_usage(tmp_path)
    async with serving(config, tmp_path):
        monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=8 << 20))
    (config.server.state_dir / recorder.EVENTS_FILE).unlink(missing_ok=True)
    async with serving(config, tmp_path) as live:
        await live.until(lambda: "history_not_saved" in names(live))
        assert "unclean_stop" not in names(live)
    assert not [*config.server.state_dir.glob("history*")]


def test_deleted_state_directory_is_not_reported_as_full(tmp_path):
    with pytest.raises(FileNotFoundError):
        files.write_records(tmp_path / "deleted/events.gz", [])
