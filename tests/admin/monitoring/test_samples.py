"""Samples for graphs, with a controlled clock."""

from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.monitoring import samples as module
from pyiscsi_target.admin.monitoring.samples import KEPT, SENT_VALUES_MAX, SPANS, Samples
from pyiscsi_target.scsi.monitoring.statistics import Statistics

START_S = 100.0


def units(*names):
    return {name: SimpleNamespace(statistics=Statistics()) for name in names}


def test_sample_has_the_activity_since_the_previous_one():
    disks = units("busy", "idle")
    samples = Samples(disks, START_S)
    busy = disks["busy"].statistics
    busy.commands, busy.read_commands, busy.read_bytes = 8, 6, 3000
    busy.write_commands, busy.write_bytes = 2, 1000
    busy.waits["read"].add(0.4)
    samples.add(START_S + 2, 5000.0)
    samples.add(START_S + 3, 5001.0)
    assert samples.later_than(0) == [
        {"time": 5000.0, "disks": {"busy": [3, 1, 1500, 500, 0.05]}},
        {"time": 5001.0, "disks": {}},
    ]
    assert [one["time"] for one in samples.later_than(5000.0)] == [5001.0]


def test_samples_continue_after_the_clock_is_set_back():
    samples = Samples({}, START_S)
    for second, time_s in enumerate((5000.0, 5001.0, 1400.0, 1401.0), start=1):
        samples.add(START_S + second, time_s)
    assert [one["time"] for one in samples.later_than(5001.0)] == [1400.0, 1401.0]


def test_a_disk_that_is_added_begins_with_the_next_sample():
    disks = units("old")
    samples = Samples(disks, START_S)
    disks.update(units("new"))
    disks["new"].statistics.commands = 1000
    samples.add(START_S + 1, 5000.0)
    assert samples.later_than(0) == [{"time": 5000.0, "disks": {}}]


@pytest.mark.slow
def test_response_is_limited_to_the_newest_samples():
    disks = units(*map(str, range(SENT_VALUES_MAX // 10)))
    samples = Samples(disks, START_S)
    for second in range(1, KEPT + 1):
        for disk in disks.values():
            disk.statistics.commands += 1
        samples.add(START_S + second, float(second))
    assert [one["time"] for one in samples.later_than(0)] == list(range(KEPT - 9, KEPT + 1))


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("name", SPANS)
def test_a_span_is_sampled_in_its_steps(name):
    """The newest samples are kept, each with the average of its step."""
    span, disks = SPANS[name], units("busy", "idle")
    samples = Samples(disks, START_S)
    busy = disks["busy"].statistics
    last = span.step * (span.kept + 3)
    for second in range(1, last + 1):
        busy.commands += second % 2
        busy.read_commands += second % 2
        samples.add(START_S + second, float(second))
    history = samples.of_disk("busy", name)
    assert history["step_s"] == span.step
    times = [sample[0] for sample in history["samples"]]
    assert times == [float(time) for time in range(span.step * 4, last + 1, span.step)]
    if span.step > 1:
        assert history["samples"][-1][1] == pytest.approx(0.5, abs=0.05)
    assert samples.of_disk("idle", name)["samples"][-1] == [last, 0, 0, 0, 0, None]


def test_many_busy_disks_take_no_more_memory(monkeypatch):
    """The history gets shorter instead."""
    monkeypatch.setattr(module, "KEPT_VALUES_MAX", 1000)
    disks = units(*map(str, range(100)))
    samples = Samples(disks, START_S)
    for second in range(1, 50):
        for disk in disks.values():
            disk.statistics.commands += 1
        samples.add(START_S + second, float(second))
    assert [one[0] for one in samples.of_disk("7", "minutes")["samples"]] == list(range(40, 50))
