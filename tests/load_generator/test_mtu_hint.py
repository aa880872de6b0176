"""`bench` blames the MTU for a timeout only if the evidence excludes the other causes."""

import pytest

from pyiscsi_target.validate import mtu
from tests.support.frontends.commands import fails
from tests.support.protocol.relay import Link, relaying
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


async def failure_of_bench(address, *options):
    url = f"iscsi://{address[0]}:{address[1]}/{TARGET}/0"
    return await fails("bench", url, "--timeout", "2", *options, status=1)


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--allow-writes"]])
async def test_lost_large_packets_get_the_hint(tmp_path, monkeypatch, options):
    monkeypatch.setattr(mtu, "_PING_TIMEOUT_S", 0.05)
    async with (
        serving(config_of(tmp_path), tmp_path) as live,
        relaying(live.address(), Link(largest_bytes=1500)) as link,
    ):
        message = await failure_of_bench(link.address, *options)
    assert "MTU" in message
    assert "ping " in message


@pytest.mark.slow
async def test_disk_that_hangs_gets_no_hint(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        store = live.hold()
        message = await failure_of_bench(live.address())
        store.gate.set()
    assert "no response" in message
    assert "MTU" not in message
