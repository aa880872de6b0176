"""Hundreds of seeded fencing rounds, and faulty servers that the rounds must detect.

No write of the fenced node may take effect after the preempt returns GOOD: see
`tests.support.scenarios.fencing`.
"""

import random
from collections.abc import Callable

import pytest

from pyiscsi_target.client import Portal
from pyiscsi_target.scsi import device_server
from pyiscsi_target.scsi.commands import admission
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.scheduling.task_set import TaskSet
from tests.support.scenarios.fencing import Rounds, SlowStore, Violation
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

SERIES = 6
ROUNDS_PER_SERIES = 100


async def run_rounds(live, seed, rounds, *, tas=False, submits=False):
    source = random.Random(seed)
    unit = live.app._units["disk"]
    unit.store = store = SlowStore(unit.store, source)
    store.submits = submits
    unit.mode.task_aborted_status = tas
    series = await Rounds.begin(Portal(*live.address()), TARGET, store, source)
    try:
        for _ in range(rounds):
            await series.play()
    finally:
        await series.end()
        await store.idle()
        unit.store = store.inner
        await store._workers.close()
    assert store.submitted or not submits
    return series


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seed", range(SERIES))
async def test_fenced_node_never_writes_after_the_preempt_completes(tmp_path, seed):
    """SPC-5 5.14.11.5: PREEMPT AND ABORT aborts all commands of the preempted nexuses before it
    completes.

    Half of the series use TAS=1, so aborted commands get a status.
    """
    tas = bool(seed % 2)
    async with serving(config_of(tmp_path), tmp_path) as live:
        series = await run_rounds(live, seed, ROUNDS_PER_SERIES, tas=tas)
    wanted = {"acknowledged", "cut off", "conflicts", "attentions", "after good"}
    wanted |= {"task aborted"} if tas else set()
    assert {name for name, count in series.seen.items() if count} >= wanted


@pytest.mark.slow(after=1)
async def test_submitted_writes_of_the_fenced_node_end_before_good(tmp_path, io_engine):
    disks = {"disk": {"path": "disk.img", "size": "64MiB", "write_cache": False}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        series = await run_rounds(live, 1, 20, submits=True)
    assert series.seen["acknowledged"]


# The rounds must detect each of these bugs on its own.


async def _skip_waiting_for_aborts(self, tasks, by=None):
    """GOOD does not wait for aborted or running writes."""


def _nothing_forbidden(self):
    """A PREEMPT without AND ABORT does not wait for running writes."""
    return []


def _leave_unrestricted(self):
    """READ and WRITE do not notice a change of reservations."""
    self.unrestricted = None


def _not_checked(lu, task, row):
    """No command is checked before it runs."""


FAULTS: list[tuple[object, str, Callable[..., object]]] = [
    (TaskSet, "stopped", _skip_waiting_for_aborts),
    (LogicalUnit, "_fenced_tasks", _nothing_forbidden),
    (LogicalUnit, "_update_unrestricted", _leave_unrestricted),
    (device_server, "check_state", _not_checked),
]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault[1])
async def test_rounds_detect_an_injected_fencing_bug(tmp_path, monkeypatch, fault):
    async with serving(config_of(tmp_path), tmp_path) as live:
        monkeypatch.setattr(*fault)
        if fault[1] == "check_state":  # including commands that have waited
            monkeypatch.setattr(admission, "check_state", _not_checked)
        with pytest.raises(Violation):
            await run_rounds(
                live, 1, 5 * ROUNDS_PER_SERIES
            )  # usually one of the first few detects it
