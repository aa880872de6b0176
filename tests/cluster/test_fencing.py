"""Hundreds of seeded rounds of fencing, and servers with a fault in which they find it.

Never a write of the fenced node after the GOOD of the preempt: see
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
ROUNDS_A_SERIES = 100


async def play(live, seed, rounds, *, tas=False, submits=False):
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
async def test_never_a_write_of_the_fenced_node_after_good(tmp_path, seed):
    """SPC-5 5.14.11.5: PREEMPT AND ABORT aborts all commands of the preempted nexuses before it
    completes.

    Half of the series have TAS=1, where what is aborted is answered.
    """
    tas = bool(seed % 2)
    async with serving(config_of(tmp_path), tmp_path) as live:
        series = await play(live, seed, ROUNDS_A_SERIES, tas=tas)
    wanted = {"acknowledged", "cut off", "conflicts", "attentions", "after good"}
    wanted |= {"task aborted"} if tas else set()
    assert {name for name, count in series.seen.items() if count} >= wanted


@pytest.mark.slow(after=1)
async def test_submitted_writes_of_the_fenced_node_end_before_good(tmp_path, io_engine):
    disks = {"disk": {"path": "disk.img", "size": "64MiB", "write_cache": False}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        series = await play(live, 1, 20, submits=True)
    assert series.seen["acknowledged"]


# The rounds find what they are there to find: each fault on its own, within some rounds.


async def _stopped_at_once(self, tasks, by=None):
    """GOOD does not wait for what was aborted, or had begun."""


def _nobody_waits(self, tasks):
    """Later commands do not wait for it, either. One of the two is enough."""


def _nothing_forbidden(self):
    """A PREEMPT without AND ABORT does not wait for what had begun."""
    return []


def _nobody_restricted(self):
    """READ and WRITE do not notice a change of reservations."""
    self.unrestricted = None


def _not_checked(lu, task, row):
    """No command is checked before it runs."""


FAULTS: list[tuple[object, str, Callable[..., object]]] = [
    (TaskSet, "stopped", _stopped_at_once),
    (LogicalUnit, "_forbidden_writes", _nothing_forbidden),
    (LogicalUnit, "_update_unrestricted", _nobody_restricted),
    (device_server, "check_state", _not_checked),
]


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault[1])
async def test_the_rounds_find_a_fault(tmp_path, monkeypatch, fault):
    async with serving(config_of(tmp_path), tmp_path) as live:
        monkeypatch.setattr(*fault)
        if fault[1] == "stopped":
            monkeypatch.setattr(TaskSet, "mark_stale", _nobody_waits)
        if fault[1] == "check_state":  # also of commands that have waited
            monkeypatch.setattr(admission, "check_state", _not_checked)
        with pytest.raises(Violation):
            await play(live, 1, 5 * ROUNDS_A_SERIES)  # mostly the first few find it
