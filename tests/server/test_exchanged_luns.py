"""A LUN that was remapped to another disk while its hosts were disconnected."""

import pytest

from pyiscsi_target.client import cdbs
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

LUNS_CHANGED = (0x3F, 0x0E)


def config(folder, **luns):
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in luns.values()}
    targets = {TARGET: {"luns": {lun[1:]: name for lun, name in luns.items()}, "initiators": ["*"]}}
    return config_of(folder, disks=disks, targets=targets)


async def attentions_of(live, lun, **login):
    """Return the unit attentions of a new session, which stays open."""
    peer, attentions = await live.log_in(**login), []
    while (result := await peer.command(bytes(6), lun=lun)).status:
        attentions.append(result.asc)
    return attentions


@pytest.mark.slow
async def test_remapped_lun_raises_a_unit_attention(tmp_path):
    async with serving(config(tmp_path, l0="kept", l1="red"), tmp_path) as live:
        assert LUNS_CHANGED not in await attentions_of(live, 1)
    async with serving(config(tmp_path, l0="kept", l1="blue"), tmp_path) as live:
        (event,) = live.events("lun_exchanged")
        assert (event["lun"], event["disk"], event["before"]) == (1, "blue", "red")
        for _ in range(2):  # the first session may close before it sends REPORT LUNS
            assert LUNS_CHANGED in await attentions_of(live, 1)
        assert LUNS_CHANGED not in await attentions_of(live, 0)
        assert LUNS_CHANGED not in await attentions_of(live, 1, initiator=f"{INITIATOR}-new")
        peer = await (await live.log_in()).ready(lun=1)
        await peer.command(cdbs.read_16(0, 1), read_bytes=512, lun=1)  # a fresh start
    async with serving(config(tmp_path, l0="kept", l1="blue"), tmp_path) as live:
        assert not live.events("lun_exchanged")
        assert LUNS_CHANGED not in await attentions_of(live, 1)


async def test_remapping_is_detected_even_if_the_lun_was_unused_in_between(tmp_path):
    for luns in ({"l0": "kept", "l1": "red"}, {"l0": "kept"}):
        async with serving(config(tmp_path, **luns), tmp_path) as live:
            await attentions_of(live, 0)
    async with serving(config(tmp_path, l0="kept", l1="blue"), tmp_path) as live:
        assert LUNS_CHANGED in await attentions_of(live, 1)
