"""Requests and expectations raise Failed if the target does something else."""

import pytest

from pyiscsi_target.client import Initiator, Portal
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.validate import pr
from pyiscsi_target.validate.nodes import Nexus
from pyiscsi_target.validate.outcome import Failed
from tests.support.servers.server import TARGET

KEY, OTHER = 0x11, 0x22


@pytest.fixture
async def nexus(live):
    made = Nexus("node 1", Portal(*live.address()), TARGET, Initiator(), 20.0, KEY)
    await made.connect()
    yield made
    await made.log_out()


@pytest.mark.slow
async def test_unexpected_keys_fail_the_check(nexus):
    await pr.register(nexus)
    with pytest.raises(Failed, match="READ KEYS by node 1: 0000000000000011h") as caught:
        await pr.expect_keys(nexus, KEY, KEY)
    assert caught.value.expected == "0000000000000011h, 0000000000000011h"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expected", "seen"),
    [(OTHER, "key 0000000000000011h, type 5"), (None, "key 0000000000000011h, type 5")],
)
async def test_unexpected_holder_fails_the_check(nexus, expected, seen):
    await pr.hold(nexus)
    with pytest.raises(Failed, match=f"READ RESERVATION by node 1: {seen}"):
        await pr.expect_holder(nexus, expected)


async def test_missing_reservation_fails_the_check(nexus):
    with pytest.raises(Failed, match="READ RESERVATION by node 1: no reservation") as caught:
        await pr.expect_holder(nexus, KEY)
    assert caught.value.expected == "key 0000000000000011h, type 5"


@pytest.mark.slow
async def test_good_instead_of_a_conflict_fails_the_check(nexus):
    await pr.register(nexus)
    with pytest.raises(Failed, match="RESERVE by node 1: GOOD") as caught:
        await pr.refused(nexus, "RESERVE", nexus.reservations.reserve(KEY, pr.WE_RO))
    assert caught.value.expected == "RESERVATION CONFLICT"
    await pr.refused(nexus, "RESERVE", nexus.reservations.reserve(OTHER, pr.WE_RO))


@pytest.mark.slow
async def test_other_status_instead_of_a_conflict_fails_the_check(nexus, breaker):
    breaker.answer(0x5F, lambda *_: Result(0x22))
    with pytest.raises(Failed, match="RESERVE by node 1: status 22h"):
        await pr.refused(nexus, "RESERVE", nexus.reservations.reserve(KEY, pr.WE_RO))


@pytest.mark.slow
async def test_short_response_fails_the_check(nexus, breaker):
    breaker.answer(0x5E, lambda *_: Result(data=b"\1"))
    with pytest.raises(Failed, match=r"READ KEYS by node 1: READ KEYS: short response \(1 bytes\)"):
        await pr.read_keys(nexus)
