"""The measurement of fio in a guest."""

import re

from bench.measurements.fio import JOBS, LOADS, figure


def test_figure_reports_the_median_of_the_rounds():
    row = figure("fio", [(900, 1000), (1200, 1000), (1100, 1000)])
    assert row.title == "fio, relative to tgtd"
    assert row.value == "1.10x (1100 to 1000 IOPS)"


def test_titles_match_the_job_file():
    jobs = re.findall(r"^\[(\w+-\w+)\]\nbs=(\d+)(k|m)\niodepth=(\d+)$", JOBS, re.MULTILINE)
    unit = {"k": "KiB", "m": "MiB"}
    in_file = {
        name: f"{size} {unit[letter]} random read, QD {depth}" for name, size, letter, depth in jobs
    }
    assert in_file == LOADS
