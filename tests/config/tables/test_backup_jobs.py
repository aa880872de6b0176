"""The [backup_jobs] tables."""

import os

import pytest

from pyiscsi_target.config.load import ConfigError, load_config
from pyiscsi_target.config.tables.backup_jobs import parse_time_of_day
from pyiscsi_target.pair.digests import Difference, Digests


def load(directory, text):
    file = directory / "config.toml"
    file.write_text(f"[backup_jobs.nightly]\n{text}\n", encoding="utf-8")
    return load_config(file)


def test_job_needs_only_a_destination_and_then_deletes_nothing(tmp_path):
    job = load(tmp_path, 'destination = "a/../backups"').backup_jobs["nightly"]
    assert job.destination == tmp_path / "backups"
    assert (job.time, job.day, job.keep, job.verify) == ("03:00", None, None, "weekly")


def test_loading_does_not_access_the_destination(tmp_path, monkeypatch):
    accessed, lstat = [], os.lstat
    monkeypatch.setattr(os, "lstat", lambda path: accessed.append(str(path)) or lstat(path))
    load(tmp_path, 'destination = "../hung-share"')
    assert accessed
    assert not [path for path in accessed if "hung-share" in path]


@pytest.mark.parametrize("time", ['"4:05"', '"04:05"', "04:05:00"])
def test_time_is_normalized(tmp_path, time):
    config = load(tmp_path, f'destination = "b"\ntime = {time}')
    assert config.backup_jobs["nightly"].time == "04:05"


@pytest.mark.parametrize(
    "line",
    [
        'time = "24:00"',
        'time = "13pm"',
        "day = []",
        'day = ["monday", "sun"]',
        "time = 3",
        'day = "sun"',
        "keep = 0",
        "kepp = 7",
    ],
)
def test_invalid_key_is_reported_with_its_line(tmp_path, line):
    with pytest.raises(ConfigError) as raised:
        load(tmp_path, f'destination = "b"\n{line}')
    (problem,) = raised.value.problems
    assert (problem.line, problem.key) == (3, f"backup_jobs.nightly.{line.split()[0]}")


@pytest.mark.parametrize("other", ["b", "./b/"])
def test_jobs_cannot_share_a_destination(tmp_path, other):
    with pytest.raises(ConfigError, match=r'"nightly".*"weekly"'):
        load(tmp_path, f'destination = "b"\n[backup_jobs.weekly]\ndestination = "{other}"')


def test_gateways_notice_that_only_one_has_a_job(tmp_path):
    config = load(tmp_path, 'destination = "b"')
    without = Digests.of(config.model_copy(update={"backup_jobs": {}}))
    expected = Difference("backup_jobs.nightly", is_harmful=False)
    assert Digests.of(config).difference(without) == expected


def test_twelve_hour_times_are_converted():
    times = ("12am", "2am", "12pm", "1:30 pm")
    assert [*map(parse_time_of_day, times)] == ["00:00", "02:00", "12:00", "13:30"]
