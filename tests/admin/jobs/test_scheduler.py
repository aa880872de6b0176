"""When backup jobs run, with a controlled clock and a substitute for their process."""

import asyncio
import os
import time
from contextlib import closing
from datetime import datetime
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.admin.jobs import scheduler
from pyiscsi_target.admin.jobs.history import DOCUMENT
from pyiscsi_target.admin.jobs.process import RunResult
from pyiscsi_target.admin.last_backups.store import LastBackups
from pyiscsi_target.config.model import Config
from pyiscsi_target.disks.operation_locks import OperationLocks, Scope
from pyiscsi_target.state.store import StateError, StateStore

pytestmark = pytest.mark.skipif(os.name == "nt", reason="Windows cannot change a process's TZ")

BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"  # in 2027, clocks change on March 28 and October 31


class MemoryStore:
    def __init__(self):
        self.documents = {}
        self.is_full = False

    def load(self, name):
        return self.documents.get(name)

    def save(self, name, document):
        if self.is_full:
            raise StateError("no space left")
        self.documents[name] = document


class Server:
    """A scheduler whose timer fires only in `run_until`. `runs` has a line for each process."""

    def __init__(self, directory, monkeypatch):
        self.directory, self.store = directory, MemoryStore()
        self.now_s, self.is_active = 0.0, True
        self.runs, self.killed, self.errors = [], [], []
        self.damaged, self.locks = [], OperationLocks()
        self.may_finish = asyncio.Event()
        self.may_finish.set()
        self.scheduler = None
        monkeypatch.setattr(scheduler, "time", SimpleNamespace(time=lambda: self.now_s))
        monkeypatch.setattr(scheduler, "CLOCK_CHECK_S", 3600.0)
        monkeypatch.setattr(scheduler, "periodically", self._set_timer)
        monkeypatch.setattr(scheduler, "run_in_process", self._run)
        monkeypatch.setattr(scheduler, "run_in_thread", self._call)

    async def _call(self, function):
        return function()

    async def _set_timer(self, callback, interval_s, wake):
        self._tick, self.pause_s, self._wake = callback, interval_s, wake

    async def _run(self, run, on_progress):
        name, local = os.path.basename(run.destination), time.localtime(self.now_s)
        self.on_progress = on_progress
        self.runs.append(f"{name} {time.strftime('%m-%d %H:%M %Z', local)}{' verify' * run.verify}")
        try:
            await self.may_finish.wait()
        except asyncio.CancelledError:
            self.killed.append(name)
            raise
        return RunResult(errors=self.errors, verified=run.verify, damaged=self.damaged)

    def set_clock(self, when):
        self.now_s = datetime.fromisoformat(f"2027-{when}").timestamp()

    def configure(self, **jobs):
        tables = {
            name: {"destination": str(self.directory / name), "verify": "never", **settings}
            for name, settings in jobs.items()
        }
        disks = {"data": {"path": "ram:", "size": "1 MiB"}}
        self.config = Config.model_validate({"backup_jobs": tables, "disks": disks})
        if self.scheduler is not None:
            self.scheduler.update()

    async def start(self, when, **jobs):
        """Start or restart the server."""
        if self.scheduler is not None:
            await self.scheduler.stop()
        self.scheduler = None
        self.set_clock(when)
        if jobs:
            self.configure(**jobs)
        file = self.directory / "config.toml"
        self.scheduler = scheduler.Scheduler(
            lambda: self.config, file, lambda: self.is_active, self.locks
        )
        self.backups = LastBackups(self.store, watches=False)
        await self.scheduler.start(self.store, self.backups)
        await self.run_until(when)

    async def run_until(self, when):
        """Advance the clock from one timer to the next, as far as the scheduler asks to sleep."""
        end_s = datetime.fromisoformat(f"2027-{when}").timestamp()
        while True:
            for _ in range(3):
                await asyncio.sleep(0)
            if not self._wake.is_set():
                pause_s = self.pause_s()
                if pause_s is None or self.now_s + pause_s > end_s:
                    self.now_s = end_s
                    return
                self.now_s += pause_s
            self._wake.clear()
            await self._tick()

    def alerts(self):
        return [*self.scheduler.alerts("config.toml")]

    def report(self, name, **change):
        """Report a result for a destination, as the `backup` command does."""
        self.backups.update({"folder": str(self.directory / name), **change}, self.now_s)


@pytest.fixture
async def server(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", BERLIN)
        time.tzset()
        server = Server(tmp_path, patch)
        yield server
        await server.scheduler.stop()
    time.tzset()


@pytest.mark.parametrize(
    ("clock", "start", "end", "expected"),
    [
        ("04:00", "03-26", "03-30", ["27 04:00 CET", "28 04:00 CEST", "29 04:00 CEST"]),
        ("02:30", "03-26", "03-30", ["27 02:30 CET", "28 03:30 CEST", "29 02:30 CEST"]),
        ("04:00", "10-29", "11-02", ["30 04:00 CEST", "31 04:00 CET", "01 04:00 CET"]),
        ("02:30", "10-29", "11-02", ["30 02:30 CEST", "31 02:30 CEST", "01 02:30 CET"]),
    ],
    ids=["spring", "skipped hour", "autumn", "repeated hour"],
)
async def test_daily_job_runs_once_a_day_across_daylight_saving(
    server, clock, start, end, expected
):
    await server.start(f"{start} 12:00", a={"time": clock})
    await server.run_until(f"{end} 00:00")
    assert [run.partition("-")[2] for run in server.runs] == expected


async def test_restart_in_the_repeated_hour_does_not_repeat_the_job(server):
    await server.start("10-30 12:00", a={"time": "02:30"})
    await server.run_until("10-31 02:45+02:00")
    await server.start("10-31 02:15+01:00")
    await server.run_until("10-31 23:00")
    assert server.runs == ["a 10-31 02:30 CEST"]


async def test_weekly_job_runs_on_its_day(server):
    await server.start("03-21 22:01", a={"day": "sunday", "time": "22:00"})
    assert server.scheduler.report()[0]["next_run"].startswith("2027-03-28T20:00:00")
    await server.run_until("04-05 00:00")
    assert server.runs == ["a 03-28 22:00 CEST", "a 04-04 22:00 CEST"]


async def test_missed_runs_are_made_up_once_after_the_server_has_settled(server):
    await server.start("01-01 12:00", a={})
    await server.start("01-09 15:00")
    await server.run_until("01-10 12:00")
    await server.start("01-10 13:00")  # nothing was missed this time
    await server.run_until("01-11 02:00")
    assert server.runs == ["a 01-09 15:05 CET", "a 01-10 03:00 CET"]


async def test_jobs_run_one_at_a_time_in_the_order_that_they_were_due(server):
    await server.start("01-01 12:00", c={"time": "03:20"}, b={"time": "03:10"}, a={})
    server.may_finish.clear()
    await server.run_until("01-02 04:00")
    assert [job["running"] for job in server.scheduler.report()] == [False, False, True]
    with pytest.raises(ControlError, match='"a"'):
        await server.scheduler.run_now("b", wait=False, dry_run=False)
    server.may_finish.set()
    await server.run_until("01-02 12:00")
    assert server.runs == ["a 01-02 03:00 CET", "b 01-02 04:00 CET", "c 01-02 04:00 CET"]


async def test_interrupted_run_is_repeated_only_once(server):
    await server.start("01-01 12:00", a={})
    server.may_finish.clear()
    for hour in ("04", "05", "06"):
        await server.run_until(f"01-02 {hour}:00")
        await server.start(f"01-02 {hour}:00")
    await server.run_until("01-02 23:00")
    assert server.runs == ["a 01-02 03:00 CET", "a 01-02 04:05 CET"]
    assert server.killed == ["a", "a"]
    assert [alert.kind for alert in server.alerts()] == ["backup_failed"]


async def test_interrupted_run_is_reported_with_its_own_time(server):
    await server.start("01-01 12:00", a={})
    await server.run_until("01-02 12:00")
    server.may_finish.clear()
    await server.run_until("01-03 04:00")
    for _ in range(2):
        await server.start("01-03 04:00")
        (report,) = server.scheduler.report()
        assert report["error"] is not None
        assert datetime.fromisoformat(report["last_run"]) == datetime(2027, 1, 3, 3).astimezone()


async def test_only_the_active_gateway_runs_jobs(server):
    server.is_active = False
    await server.start("01-01 12:00", a={})
    await server.run_until("01-04 11:00")
    assert server.scheduler.report()[0]["next_run"] is None
    server.is_active = True
    assert server.scheduler.report()[0]["next_run"] is not None
    await server.run_until("01-05 12:00")
    assert server.runs == ["a 01-04 11:10 CET", "a 01-05 03:00 CET"]


async def test_jobs_follow_a_reload_and_no_timer_runs_without_jobs(server):
    server.configure()
    await server.start("01-01 12:00")
    assert server.pause_s() is None
    assert not server.store.documents
    server.configure(a={})
    await server.run_until("01-02 15:00")
    server.configure(a={"time": "14:00"})  # it has not missed today's 14:00
    await server.run_until("01-03 15:00")
    server.configure()
    await server.run_until("01-09 00:00")
    assert server.runs == ["a 01-02 03:00 CET", "a 01-03 14:00 CET"]
    assert server.pause_s() is None


@pytest.mark.parametrize(
    ("jobs", "killed"),
    [({}, ["a"]), ({"a": {"keep": 30}}, ["a"]), ({"a": {"keep": 1, "time": "04:00"}}, [])],
    ids=["removed", "other retention", "other time"],
)
async def test_running_job_stops_if_its_retention_no_longer_applies(server, jobs, killed):
    await server.start("01-01 12:00", a={"keep": 1})
    server.may_finish.clear()
    await server.run_until("01-02 03:30")
    server.configure(**jobs)
    await server.run_until("01-02 03:31")
    assert server.killed == killed


async def test_job_runs_on_time_after_the_clock_was_set(server):
    await server.start("06-01 12:00", a={})
    server.set_clock("01-01 12:00")
    await server.run_until("01-02 12:00")
    server.set_clock("02-01 12:00")  # as after a suspend
    await server.run_until("02-01 23:00")
    assert server.runs == ["a 01-02 03:00 CET", "a 02-01 12:00 CET"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verify", "days"),
    [("always", [*range(2, 32)]), ("weekly", [2, 9, 16, 23, 30]), ("monthly", [2, 30])],
)
async def test_destination_is_verified_as_often_as_configured(server, verify, days):
    await server.start("03-01 12:00", a={"verify": verify})
    await server.run_until("03-31 12:00")
    assert [int(run[5:7]) for run in server.runs if run.endswith("verify")] == days


async def test_failure_raises_one_alert_that_survives_a_restart_until_a_run_succeeds(server):
    server.errors = ["the drive is full"]
    await server.start("01-01 12:00", a={})
    await server.run_until("01-02 12:00")
    await server.start("01-02 13:00")
    server.report("elsewhere", error="it is offline")
    server.report("a", error="the drive is full")
    unrelated, alert = server.alerts()
    assert "it is offline" in unrelated.text
    assert str(alert.command) == "pyiscsi-target schedule run config.toml a"
    server.report("elsewhere", forget=True)
    server.report("a", error=None)  # a backup by hand does not show that the job works
    assert server.alerts() == [alert]
    assert "the drive is full" in alert.text
    server.errors = []
    await server.run_until("01-03 12:00")
    assert len(server.runs) == 2
    assert not server.alerts()


async def test_alert_of_a_destination_suggests_its_job(server):
    await server.start("01-01 12:00", a={})
    server.report("a", damage="a checksum differs")
    (alert,) = server.alerts()
    assert "a checksum differs" in alert.text
    assert str(alert.command) == "pyiscsi-target schedule run config.toml a"


@pytest.mark.parametrize("errors", [[], ["the drive is full"]])
async def test_damage_fails_a_job_until_the_last_damaged_backup_is_deleted(server, errors):
    await server.start("01-01 12:00", a={})
    server.errors = errors
    server.damaged = ["monday", "tuesday"]
    server.report("a", damage="a checksum differs", damaged=server.damaged)
    result = await server.scheduler.run_now("a", wait=True, dry_run=False)
    assert result["errors"] == [*errors, "verification found damage in monday, tuesday"]
    assert len(server.alerts()) == 1 + len(errors)
    server.report("a", damage="a checksum differs", damaged=["tuesday"])
    await server.start("01-01 13:00")
    error = server.scheduler.report()[0]["error"]
    assert error == "; ".join([*errors, "verification found damage in tuesday"])
    server.report("a", damage=None)
    assert server.scheduler.report()[0]["error"] == (errors[0] if errors else None)


async def test_failure_stored_with_the_schedule_by_an_older_version_is_kept(server):
    job = {"destination": str(server.directory / "a"), "day": None, "time": "03:00"}
    server.store.save(DOCUMENT, {"jobs": {"a": {**job, "since_s": 2e9, "error": "it is full"}}})
    await server.start("01-01 12:00", a={})
    assert "error" not in server.store.load(DOCUMENT)["jobs"]["a"]
    await server.start("01-01 13:00")
    assert server.scheduler.report()[0]["error"] == "it is full"
    server.configure(b={"destination": job["destination"]})
    assert not server.alerts()


async def test_job_is_late_only_if_it_hangs(server):
    await server.start("01-01 12:00", a={})
    for _ in range(8):  # without a job, these would make the next backup overdue after a day
        server.report("a", error=None)
    server.may_finish.clear()
    await server.run_until("01-03 02:00")
    assert not server.alerts()
    await server.run_until("01-03 04:00")
    assert [alert.kind for alert in server.alerts()] == ["backup_late"]


@pytest.fixture
async def stalled(server, monkeypatch):
    """Job "a" has begun and is silent, and job "b" is due. Yields a function that passes time."""
    minute_ended = asyncio.Queue()

    async def wait(futures, timeout):  # noqa: ASYNC109
        assert timeout == 60
        await minute_ended.get()
        minute_ended.task_done()

    async def pass_minutes(count):
        for _ in range(count):
            minute_ended.put_nowait(None)
            await minute_ended.join()

    monkeypatch.setattr(scheduler, "asyncio", SimpleNamespace(**{**vars(asyncio), "wait": wait}))
    await server.start("01-01 12:00", a={}, b={"time": "03:10"})
    server.may_finish.clear()
    await server.run_until("01-02 03:20")
    return pass_minutes


async def test_job_without_progress_fails_and_frees_the_others(server, stalled):
    await stalled(29)
    assert not server.alerts()
    await stalled(1)
    server.may_finish.set()
    await server.run_until("01-02 03:40")
    (alert,) = server.alerts()
    assert (alert.kind, alert.cause) == ("backup_failed", str(server.directory / "a"))
    assert "no progress for 30 minutes" in alert.text
    assert server.runs == ["a 01-02 03:00 CET", "b 01-02 03:20 CET"]


@pytest.mark.parametrize("whose", ["the job's", "another operation's"])
async def test_progress_restarts_the_time_limit(server, stalled, whose):
    for _ in range(3):
        await stalled(29)
        if whose == "the job's":
            server.on_progress({"step": "verifying", "done_bytes": 0, "total_bytes": 0})
        else:
            server.locks.activity.set()
    await stalled(30)
    assert not server.alerts()
    await stalled(1)
    assert server.alerts()


async def test_wait_for_a_restore_does_not_count_but_a_hung_operation_does(server, stalled):
    with server.locks.hold_now(Scope.of(["data"]), "restoring", restore="1"):
        await stalled(100)
    with server.locks.hold_now(Scope.of(["data"]), 'resizing disk "data"'):
        await stalled(29)
        assert not server.alerts()
        await stalled(1)
    assert 'resizing disk "data"' in server.alerts()[0].text


async def test_jobs_run_although_their_history_cannot_be_saved(server):
    server.store.is_full = True
    await server.start("01-01 12:00", a={})
    await server.run_until("01-03 12:00")
    assert server.runs == ["a 01-02 03:00 CET", "a 01-03 03:00 CET"]


async def test_invalid_history_is_replaced(server):
    with closing(StateStore(server.directory / "state")) as server.store:
        server.store.save(DOCUMENT, {"jobs": {"a": {"since_s": "never"}}})
        await server.start("01-01 12:00", a={})
        await server.start("01-02 12:00")
        await server.run_until("01-02 13:00")
    assert server.runs == ["a 01-02 12:05 CET"]
