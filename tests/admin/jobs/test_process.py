"""Scheduled backups through a real server process, and the life cycle of the job's process."""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.jobs.process import Run, run_in_process
from pyiscsi_target.backup.destination import backups_in, locked
from pyiscsi_target.cli import main
from tests.support.ceph.pair import ACTIVE, Pair
from tests.support.servers.server import Setup, serving
from tests.support.system.clock import FakeClock
from tests.support.system.process import child, run_tool

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

SETUP = Setup({"data": {"path": "data.img", "size": "8 MiB"}})


def run(*words, status=0):
    result = CliRunner().invoke(main, [*map(str, words)])
    assert result.exit_code == status, result.output
    return result.stdout


def until(condition):
    end_s = time.monotonic() + 90  # a job has a low priority, so a busy machine delays it a lot
    while not (value := condition()):
        assert time.monotonic() < end_s
        time.sleep(0.05)
    return value


def alerts(directory):
    return [one["kind"] for one in ask(directory / "state", "status")["problems"]]


def test_job_runs_at_its_time_and_its_backup_restores(tmp_path):
    clock, config = FakeClock(tmp_path), tmp_path / "config.toml"
    clock.set("@2027-03-27 12:00:00")
    # With a real monotonic clock, libfaketime makes `time.sleep` fail.
    command = [*clock.prefix, "TZ=CET-1CEST,M3.5.0,M10.5.0/3", "FAKETIME_DONT_FAKE_MONOTONIC=0"]
    with serving(SETUP, tmp_path, command=command) as server:
        run_tool(["qemu-io", "-f", "raw", "-c", "write -P 0x5a 1M 64k", server.url()])
        run("schedule", "add", config, "nightly", tmp_path / "backups", "--time", "04:00")
        (job,) = json.loads(run("status", config, "--json"))["backup_jobs"]
        assert job["next_run"].startswith("2027-03-28T02:00:00")  # summer time has begun by then
        clock.set("@2027-03-28 03:59:58")
        run("reload", config)  # or the server would take a minute to notice
        server.process.wait_for_line(r"event=backup_job_finished\b")
        (job,) = json.loads(run("status", config, "--json"))["backup_jobs"]
        assert job["last_run"] >= "2027-03-28T02:00:00"
        assert job["next_run"].startswith("2027-03-29T02:00:00")
    run("restore", "--yes", tmp_path / "backups", tmp_path / "new")
    (restored,) = (tmp_path / "new").rglob("data.img")
    assert restored.read_bytes() == (tmp_path / "data.img").read_bytes()
    assert b"\x5a" * 65536 in restored.read_bytes()
    assert "backup_jobs" not in (tmp_path / "new/config.toml").read_text("utf-8")


@pytest.mark.exhaustive
def test_job_says_why_it_reads_a_whole_disk_after_a_crash_and_a_restore(tmp_path):
    config, backups = tmp_path / "config.toml", tmp_path / "backups"
    reason = 'Disk "data": its changes were not tracked'
    with serving(SETUP, tmp_path) as server:
        run("backup", config, backups, "--format", "vhdx")
        server.process.kill()
    with serving(SETUP, tmp_path):
        run("schedule", "add", config, "nightly", backups)
        assert reason in run("schedule", "run", config, "nightly")
        assert reason not in run("schedule", "run", config, "nightly")
        run("backups", "restore", config, backups, "data")
        assert reason in run("schedule", "run", config, "nightly")


@contextmanager
def waiting_job(directory):
    """Yield a server, its PID and that of a job, which waits for another command's lock."""
    with serving(SETUP, directory) as server, locked(directory / "backups"):
        run("schedule", "add", directory / "config.toml", "nightly", directory / "backups")
        ask(directory / "state", "run_backup_job", name="nightly")
        pid = ask(directory / "state", "status")["server"]["pid"]
        worker = until(lambda: children_of(pid))[0]
        until(lambda: len(os.listdir(f"/proc/{worker}/task")) > 1)  # it has read its settings
        yield server, pid, worker


def children_of(pid):
    processes = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return [one for one in processes if stat_of(one)[1:2] == [str(pid)]]


def stat_of(pid):
    """Return the state, the parent and the other fields, or nothing if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return []


@pytest.mark.parametrize("number", [signal.SIGTERM, getattr(signal, "SIGKILL", None)])
def test_job_has_low_priority_and_ends_with_the_server(tmp_path, number):
    with waiting_job(tmp_path) as (server, pid, worker):
        assert os.getpriority(os.PRIO_PROCESS, worker) > os.getpriority(os.PRIO_PROCESS, pid)
        os.kill(pid, number)
        server.process.wait()
        until(lambda: stat_of(worker)[:1] in ([], ["Z"]))


def test_killed_job_raises_an_alert_that_survives_a_restart(tmp_path):
    with waiting_job(tmp_path) as (server, _, worker):
        os.kill(worker, signal.SIGKILL)
        server.process.wait_for_line(r"event=backup_job_failed\b")
        assert alerts(tmp_path) == ["backup_failed"]
    with child(["serve", tmp_path / "config.toml"], is_forked=True) as process:
        process.wait_for_line(r"event=ready\b")
        assert alerts(tmp_path) == ["backup_failed"]


def test_cancelled_job_ends_its_process_and_waits_for_its_next_time(tmp_path):
    config = tmp_path / "config.toml"
    with waiting_job(tmp_path) as (_, _, worker):
        run("schedule", "cancel", config, "nightly", "--dry-run")
        assert ask(tmp_path / "state", "status")["backup_jobs"][0]["running"]
        run("schedule", "cancel", config, "nightly")
        until(lambda: stat_of(worker)[:1] in ([], ["Z"]))
        assert alerts(tmp_path) == ["backup_failed"]
        run("schedule", "cancel", config, "nightly", status=1)
        run("schedule", "change", config, "nightly", "--keep", "3", "--day", "monday")
        (job,) = ask(tmp_path / "state", "status")["backup_jobs"]
        assert (job["running"], job["keep"], job["day"]) == (False, 3, "monday")
        assert job["next_run"] is not None


async def test_job_process_reports_its_progress_before_its_result(tmp_path):
    config, reports = SETUP.write(tmp_path), []
    (tmp_path / "data.img").write_bytes(bytes(8 << 20))
    paths = {"state_dir": str(tmp_path / "state"), "destination": str(tmp_path / "backups")}
    job = Run(config_file=str(config), format=None, keep=None, verify=True, **paths)
    assert (await run_in_process(job, reports.append)).errors == []
    assert {"backing up", "verifying"} == {report["step"] for report in reports}


@pytest.mark.exhaustive
def test_job_moves_to_the_gateway_that_becomes_active(ceph, tmp_path):
    def has_next_run(gateway):
        (job,) = json.loads(run("status", pair.config(gateway), "--json"))["backup_jobs"]
        return job["next_run"] is not None

    with ExitStack() as closing:
        pair = Pair(ceph, tmp_path, closing)
        pair.tables["backup_jobs.nightly"] = {"destination": tmp_path / "backups"}
        active, standby = pair.start_both()
        assert (has_next_run("a"), has_next_run("b")) == (True, False)
        run("schedule", "run", pair.config("b"), "nightly", status=1)
        run("schedule", "run", pair.config("a"), "nightly")
        active.stop()
        standby.wait_for_line(ACTIVE)
        assert has_next_run("b")
        run("schedule", "run", pair.config("b"), "nightly")
    assert len(backups_in(tmp_path / "backups")) == 2
