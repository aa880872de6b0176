"""`python -m bench` from its command line to the tables of the manual."""

import os
import re
import signal
import sys
from dataclasses import replace
from itertools import product

import pytest

from bench import __main__ as bench
from bench.cluster import link, workloads
from docs import benchmark_results
from scripts.deletion import mount_points_in
from tests.support.servers.server import ROOT
from tests.support.storage.images import MIB
from tests.support.system.process import Child, child, run_tool

SHORT = ["--quick", "--seconds=0.05"]


@pytest.mark.parametrize(
    "options",
    [["--quick"], ["--rounds=4"], ["--seconds=1"], ["--only", "log", "mixed"], ["--against=HEAD"]],
)
def test_only_published_measurements_of_full_length_replace_the_recorded_results(options):
    assert bench.arguments([]).output == bench.RESULTS
    assert bench.arguments(["--only", "log", "xfs"]).output == bench.RESULTS
    assert bench.arguments(options).output is None


def test_only_accepts_sections_and_patterns_and_rejects_other_names(capsys):
    wanted = bench.arguments(["--only", "cached", "slice-*"]).wanted
    assert wanted == ["slice-log", "slice-fua-q4", "read-4k-q32", "write-4k-q32"]
    with pytest.raises(SystemExit):
        bench.arguments(["--only", "xsf"])
    assert 'no measurement is named "xsf"' in capsys.readouterr().err


def test_results_of_another_system_are_not_updated(tmp_path, capsys):
    output = tmp_path / "RESULTS.md"
    output.write_text(bench.report.document({}, {"processor": "another"}))
    options = bench.arguments(["--only", "log", f"--output={output}"])
    assert bench.earlier_results(options, {"processor": "this one"}) == {}
    assert options.output is None
    assert "will not be updated" in capsys.readouterr().err


@pytest.fixture
def unprivileged(tmp_path, monkeypatch):
    """Return the options of a short run without root that would update the published results."""
    monkeypatch.setattr(Child, "alive", set())
    monkeypatch.setattr(workloads, "SMALL", workloads.Storage(8 * MIB))
    monkeypatch.setattr(bench, "why_no_tgtd", lambda: "tgtd needs root")
    monkeypatch.setattr(bench, "RESULTS", tmp_path / "RESULTS.md")
    return [*SHORT, f"--directory={tmp_path}", f"--output={bench.RESULTS}"]


@pytest.mark.slow
def test_without_tgtd_this_server_is_measured_alone_and_nothing_is_published(unprivileged, capsys):
    status = bench.main([*unprivileged, "--only", "log"])
    tables, log = capsys.readouterr()
    skip_if_left_out(log)
    assert status == 0
    assert log.startswith("tgtd needs root")
    assert re.findall(r"\| (raw|VHDX) +\| \d+ +\|", tables) == ["raw", "VHDX"]
    assert not bench.RESULTS.exists()


@pytest.mark.exhaustive
def test_commits_and_the_other_load_have_separate_rows(unprivileged, capsys):
    status = bench.main([*unprivileged, "--only", "commits-scan-2"])
    tables, log = capsys.readouterr()
    skip_if_left_out(log)
    assert status == 0
    titles = re.findall(r"\| ([\w ]+) during .*\| VHDX +\| \d+ +\|", tables)
    assert titles == ["Commits", "Uncached scan"]


@pytest.mark.exhaustive
def test_aged_disks_have_a_row_for_each_operation(unprivileged, capsys):
    status = bench.main([*unprivileged, "--rounds=2", "--only", "aged-threads"])
    tables, log = capsys.readouterr()
    skip_if_left_out(log)
    assert status == 0
    rows = re.findall(r"\| ([\w ]+), thread route +\| 8 MiB, (\d) snapshots", tables)
    assert rows == [*product(["Uncached scan", "Full backup", "Clone"], "28")]


def test_run_that_measures_nothing_fails(unprivileged):
    assert bench.main([*unprivileged, "--minutes=0"]) == 1


def skip_if_left_out(log):
    """Only the log has the reason, because a run without any result does not write its file."""
    if skipped := re.search(": skipped: (.*)", log):
        pytest.skip(skipped[1])


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["busy-log", "xfs-log", "btrfs-log", "ceph-log"])
def test_partial_runs_reach_the_manual_although_a_measurement_fails(
    tmp_path, monkeypatch, capsys, name
):
    output = tmp_path / "RESULTS.md"
    # `main` kills all children at its end, which would include the Ceph cluster of other tests.
    monkeypatch.setattr(Child, "alive", set())
    monkeypatch.setattr(workloads, "SMALL", workloads.Storage(8 * MIB))
    monkeypatch.setattr(bench, "run_on_cached_images", lambda *_: 1 / 0)
    monkeypatch.setattr(benchmark_results, "RESULTS", output)
    options = [*SHORT, f"--directory={tmp_path}", f"--output={output}", "--only"]
    assert bench.main([*options, "cost-oltp", "digests"]) == 1
    status = bench.main([*options, name])
    skip_if_left_out(capsys.readouterr().err)
    assert status == 0
    assert list(tmp_path.iterdir()) == [output]

    benchmark_results.headlines()
    benchmark_results.snapshot_cost()
    benchmark_results.machine()
    printed = capsys.readouterr().out
    assert "| Log: sequential" in printed
    assert "Just after a snapshot" in printed
    assert "not measured: `digests`." in printed


@pytest.mark.exhaustive
def test_link_limits_plain_tcp_and_both_servers_to_its_rate(tmp_path, monkeypatch, capsys):
    """A busy machine can only lower these figures."""
    output = tmp_path / "RESULTS.md"
    monkeypatch.setattr(Child, "alive", set())
    monkeypatch.setattr(workloads, "SMALL", workloads.Storage(8 * MIB))
    monkeypatch.setattr(link, "MBIT_S", 200)
    network = os.readlink("/proc/thread-self/ns/net")
    status = bench.main(
        [*SHORT, f"--directory={tmp_path}", f"--output={output}", "--only", "gigabit-copy"]
    )
    skip_if_left_out(capsys.readouterr().err)
    assert status == 0
    assert os.readlink("/proc/thread-self/ns/net") == network
    (row,) = benchmark_results.read_tables(output)["gigabit"]
    plain_mib_s, round_trip_ms = re.findall(r"[\d.]+", row[benchmark_results.PLAIN_TCP])
    assert float(round_trip_ms) >= link.ROUND_TRIP_MS
    for mib_s in (plain_mib_s, *row["IOPS"].split("/")):
        assert 0 < int(mib_s) <= 23


@pytest.mark.exhaustive
def test_log_needs_one_flush_per_commit_on_the_emulated_ssd(tmp_path, monkeypatch, capsys):
    """The run has a fixed number of commits, so that the machine's speed does not matter."""
    output = tmp_path / "RESULTS.md"
    (log,) = (load for load in workloads.WORKLOADS if load.name == "ssd-new-log")
    monkeypatch.setattr(Child, "alive", set())
    monkeypatch.setattr(workloads, "SMALL", workloads.Storage(8 * MIB))
    monkeypatch.setattr(
        workloads, "WORKLOADS", [replace(log, arguments=f"{log.arguments} -c 1000")]
    )
    options = ["--quick", "--seconds=120", f"--directory={tmp_path}", f"--output={output}"]
    status = bench.main([*options, "--only", log.name])
    skip_if_left_out(capsys.readouterr().err)
    assert status == 0
    (row,) = benchmark_results.read_tables(output)["ssd"]
    assert 1 <= float(row[benchmark_results.FLUSHES].split("/")[0]) <= 1.15
    assert int(row["IOPS"].split("/")[0]) <= 1 / log.storage.flush_s


@pytest.mark.exhaustive
@pytest.mark.parametrize("section", ["xfs", "ssd"])
def test_ctrl_c_leaves_no_mount_loop_device_or_server(tmp_path, section):
    command = [sys.executable, "-m", "bench", *SHORT, f"--directory={tmp_path}", "--only", section]
    with child(command, cwd=ROOT) as run:
        outcome = run.wait_for_line("-log: (.*)", timeout_s=300)[1]
        if outcome.startswith("skipped"):
            pytest.skip(outcome.removeprefix("skipped: "))
        assert mount_points_in(tmp_path)
        run.send_signal(signal.SIGINT)
        assert run.wait(timeout_s=120) == 1
    assert list(tmp_path.iterdir()) == []
    # A server that still had an image open would keep the loop device attached.
    assert str(tmp_path) not in run_tool(["losetup", "--list"]).stdout
