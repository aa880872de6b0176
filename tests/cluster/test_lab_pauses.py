"""The alerts of the lab in `test_lab_day`, while its nodes are saved, unplugged and reset."""

import pytest

from pyiscsi_target.admin.monitoring.alerts.redundancy import RESUMED_S
from tests.cluster.test_lab_day import Lab
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.system.clock import ManualClock

TIMEOUT_S = 50  # for the sessions of a node without power


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    """A running cluster, whose disk node1 owns."""
    server = {"on_problem": ["true"], "poll_us": 0}
    disks = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
    async with serving(config_of(tmp_path, server=server, disks=disks), tmp_path) as live:
        with monkeypatch.context() as patch:
            lab = Lab(live, ManualClock(patch))
            for node in lab.nodes:
                await node.start()
            await lab.nodes[0].reserve()
            yield lab
        for session in lab.sessions:
            session.drop()


def kinds(lab):
    return [alert["kind"] for alert in lab.status()["alerts"]]


@pytest.mark.slow
async def test_three_resets_in_ten_minutes_leave_no_alert(lab, tmp_path):
    owner, standby = lab.nodes
    arguments = (tmp_path / "config.toml", "lab", "data")
    await succeeds("disk", "snapshot", *arguments)
    for _ in range(3):
        await lab.wait(5)
        owner.freeze()
        await standby.preempt(owner)
        await standby.write()
        await lab.wait(110)
        assert kinds(lab) == ["redundancy_lost"]
        standby.freeze()
        await lab.wait(TIMEOUT_S)
        await succeeds("disk", "restore", *arguments, "--with-reservations")
        owner.is_owner, standby.is_owner = True, False
        await standby.start()
        await lab.wait(2)
        assert kinds(lab) == ["holder_gone"]
        await owner.start()
        assert kinds(lab) == []
        lab.alerts_seen.clear()
        await lab.wait(5)
        assert not lab.alerts_seen


@pytest.mark.exhaustive
async def test_saving_all_nodes_repeatedly_raises_no_alert(lab):
    for apart_s in (0, 5, 20):
        for node in lab.nodes:
            node.freeze()
            await lab.wait(apart_s)
        await lab.wait(TIMEOUT_S)
        for node in lab.nodes:
            await node.start()
    assert not lab.alerts_seen
    for _ in range(3):  # but a node that fails alone does
        lab.nodes[1].freeze()
        await lab.wait(TIMEOUT_S)
        await lab.nodes[1].start()
    assert kinds(lab) == ["host_unsteady"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("alone_s", "expected"), [(0, []), (70, ["redundancy_lost"]), (200, ["redundancy_lost"])]
)
async def test_standby_that_died_before_a_pause_is_reported_after_it(lab, alone_s, expected):
    owner, standby = lab.nodes
    standby.freeze()
    await lab.wait(alone_s)
    owner.freeze()
    await lab.wait(TIMEOUT_S + 65)
    lab.clock.elapsed_s += 3 * 86400
    await lab.wait(2)
    await owner.start()
    await lab.wait(int(RESUMED_S) - 5)
    assert kinds(lab) == []
    await lab.wait(10)
    assert kinds(lab) == expected
