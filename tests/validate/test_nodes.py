"""Nexuses outlive their sessions, and repeat commands after unit attentions."""

import pytest

from pyiscsi_target.client import ConnectionLost, Initiator, Portal
from pyiscsi_target.scsi.sense import Asc, ScsiError, SenseKey, encode_sense
from pyiscsi_target.scsi.task import Result, Status
from pyiscsi_target.validate import nodes, requests
from pyiscsi_target.validate.nodes import Nexus, isid_of
from pyiscsi_target.validate.outcome import Failed
from tests.support.servers.server import TARGET

NAME = "iqn.2026-11.lab.example:node"
POWER_ON = Asc.POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED
NEXUS_LOSS = Asc.I_T_NEXUS_LOSS_OCCURRED


@pytest.fixture
async def nexus(live):
    made = Nexus("node 1", Portal(*live.address()), TARGET, Initiator(NAME, isid_of(1, 1)), 20.0)
    await made.connect()
    return made


def test_each_path_has_a_distinct_isid():
    assert isid_of(1, 1) == b"\x80VAL\x01\x01"
    assert len({isid_of(node, path) for node in range(1, 9) for path in (1, 2, 200)}) == 24


@pytest.mark.slow
async def test_unit_attentions_are_collected(live, nexus):
    assert (await nexus.send(requests.READ_CAPACITY_10)).good, "sent again after the attention"
    unit = live.app._units["disk"]
    unit.attentions.establish_for_others(Asc.MODE_PARAMETERS_CHANGED)
    assert await nexus.take_attentions() == [POWER_ON.value, Asc.MODE_PARAMETERS_CHANGED.value]
    assert await nexus.take_attentions() == []
    await nexus.log_out()


@pytest.mark.slow
async def test_endless_unit_attentions_fail_the_check(breaker, nexus):
    error = ScsiError(SenseKey.UNIT_ATTENTION, Asc.MODE_PARAMETERS_CHANGED)
    again = Result(Status.CHECK_CONDITION, sense=encode_sense(error, descriptor=False))
    breaker.instead(0x00, lambda task: again)
    with pytest.raises(Failed, match="endless unit attentions: 2Ah/01h"):
        await nexus.take_attentions()
    await nexus.log_out()


@pytest.mark.slow
async def test_commands_are_repeated_while_the_target_is_busy(breaker, nexus, monkeypatch):
    monkeypatch.setattr(nodes, "_BUSY_PAUSE_S", 0)
    attempts = []

    def busy(task):
        attempts.append(task)
        return Result(Status.BUSY) if len(attempts) < 4 else None

    breaker.instead(0x25, busy)
    await nexus.take_attentions()
    assert (await nexus.send(requests.READ_CAPACITY_10)).good
    assert len(attempts) == 4
    breaker.instead(0x25, lambda task: Result(Status.BUSY))
    assert (await nexus.send(requests.READ_CAPACITY_10)).status == Status.BUSY
    await nexus.log_out()


@pytest.mark.slow
async def test_reconnect_restores_the_same_nexus(nexus):
    await nexus.take_attentions()
    nexus.drop()
    assert not nexus.connected
    with pytest.raises(Failed, match="the session of node 1 closed unexpectedly"):
        await nexus.send(requests.READ_CAPACITY_10)
    await nexus.connect()
    assert await nexus.take_attentions() == [NEXUS_LOSS.value], "the same nexus"
    await nexus.log_out()
    await nexus.log_out()
    nexus.drop()


@pytest.mark.slow
async def test_status_other_than_good_fails_the_check(breaker, nexus):
    assert (await nexus.capacity()).block_size == 512
    breaker.answer(0x9E, lambda *_: Result(Status.RESERVATION_CONFLICT))
    with pytest.raises(Failed, match=r"READ CAPACITY.* by node 1: RESERVATION CONF") as caught:
        await nexus.capacity()
    assert caught.value.expected == "GOOD"
    await nexus.log_out()


@pytest.mark.slow
async def test_failed_test_unit_ready_fails_the_check(breaker, nexus):
    breaker.answer(0x00, lambda *_: Result(Status.RESERVATION_CONFLICT))
    with pytest.raises(Failed, match="TEST UNIT READY by node 1: RESERVATION CONFLICT"):
        await nexus.take_attentions()
    await nexus.log_out()


@pytest.mark.slow
async def test_closed_port_raises_connection_lost(live):
    nexus = Nexus("node 1", Portal("127.0.0.1", 1), TARGET, Initiator(NAME), 20.0)
    with pytest.raises(ConnectionLost):
        await nexus.connect()
    assert not nexus.connected
