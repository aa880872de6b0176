"""The commands that unregistered nodes try are harmless, and their results are judged correctly."""

import pytest

from pyiscsi_target.validate import gates, pr
from pyiscsi_target.validate.access import (
    CONTROLLING,
    allowed,
    harmless_write,
    writing,
    wrongly_accepted,
    wrongly_refused,
)
from pyiscsi_target.validate.cluster import Cluster
from tests.support.frontends.validation import options_for
from tests.support.servers.broken_target import illegal_request
from tests.support.system.capabilities import HOLES, needs


@pytest.fixture
async def cluster(live):
    made = Cluster(options_for(live))
    await gates.free_disk(made)
    yield made
    assert await made.clean_up() == []


async def test_reservation_rejects_only_the_unregistered_node(cluster):
    owner, outsider = cluster.nodes[:2]
    await pr.hold(owner.nexus)
    conflicting = [*writing(cluster), *CONTROLLING]
    assert await wrongly_accepted(outsider.nexus, conflicting) == []
    assert await wrongly_refused(cluster, outsider.nexus) == []
    assert len(await wrongly_accepted(owner.nexus, conflicting)) == len(conflicting)


@pytest.mark.slow
@needs(HOLES)
async def test_probe_commands_do_not_change_the_disk(cluster, live):
    """Commands that a target may accept by mistake do nothing."""
    unit = live.app._units["disk"]
    mode, written = dict(unit.mode.current), unit.statistics.write_bytes
    conflicting = [*writing(cluster), *CONTROLLING]
    assert len(await wrongly_accepted(cluster.first, conflicting)) == len(conflicting)
    assert unit.mode.current == mode
    assert unit.statistics.write_bytes == written
    data_out = [len(request.data_out) for request in conflicting]
    assert data_out == [0, 8, 0, 0], "the header of an empty UNMAP list is all"


@pytest.mark.slow
async def test_allowed_commands_have_no_data_out(cluster):
    assert not any(request.data_out for request in allowed(cluster))


@pytest.mark.slow
async def test_harmless_write_carries_the_existing_data(live):
    cluster = Cluster(options_for(live, allow_writes=True))
    await gates.free_disk(cluster)
    assert cluster.scratch_before is not None
    assert harmless_write(cluster).data_out == cluster.scratch_before[:512]
    await cluster.clean_up()


@pytest.mark.slow
async def test_a_fully_provisioned_disk_needs_no_unmap(cluster, breaker):
    cluster.found_disk = type(cluster.disk)(512, 8192, thin=False, reads_zeroes=False)
    breaker.answer(0x42, illegal_request)
    owner, outsider = cluster.nodes[:2]
    await pr.hold(owner.nexus)
    assert await wrongly_accepted(outsider.nexus, writing(cluster)) == []
