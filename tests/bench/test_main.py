"""`python -m bench` from its command line to the tables of the manual."""

import pytest

from bench import __main__ as bench
from bench.cluster import workloads
from docs import benchmark_results
from tests.support.storage.images import MIB
from tests.support.system.process import tool


@pytest.mark.parametrize("options", [["--quick"], ["--only", "log"], ["--against", "HEAD"]])
def test_only_a_complete_run_replaces_the_recorded_results(options):
    assert bench.arguments([]).output == bench.RESULTS
    assert bench.arguments(options).output is None


@pytest.mark.exhaustive
def test_results_reach_the_manual_although_a_later_measurement_fails(tmp_path, monkeypatch, capsys):
    for program in ("cc", "tgtd"):
        tool(program)
    output = tmp_path / "RESULTS.md"
    monkeypatch.setattr(workloads, "SMALL", workloads.Storage(8 * MIB))
    monkeypatch.setattr(bench, "run_on_cached_images", lambda *_: 1 / 0)
    options = ["--quick", "--seconds=0.05", f"--directory={tmp_path}", f"--output={output}"]
    assert bench.main([*options, "--only", "busy-log", "mixed", "digests"]) == 1
    assert "digests" in output.read_text().partition("## Not measured")[2]
    assert list(tmp_path.iterdir()) == [output]

    capsys.readouterr()
    monkeypatch.setattr(benchmark_results, "RESULTS", output)
    benchmark_results.results("Cluster", before="goal")
    head, _, *rows = (
        line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()
    )
    assert head == ["workload", "raw", "VHDX", "raw IOPS", "VHDX IOPS", "tgtd IOPS"]
    titles = {one.name: one.title for one in workloads.WORKLOADS}
    assert [row[0] for row in rows] == [titles["mixed"], titles["busy-log"]]
    assert all(int(iops) > 0 for row in rows for iops in row[3:])
