"""`bench` blames the MTU for a timeout only if the evidence excludes the other causes."""

import pytest

from pyiscsi_target.validate import mtu
from tests.support.frontends.commands import fails
from tests.support.protocol.fake_target import fake_target
from tests.support.protocol.impatience import is_large_read, shorten_timeout
from tests.support.protocol.relay import Link, relaying
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    shorten_timeout(monkeypatch, is_large_read)


async def failure_of_bench(address, *options):
    url = f"iscsi://{address[0]}:{address[1]}/{TARGET}/0"
    return await fails("bench", url, *options, status=1)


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


@pytest.mark.slow
async def test_silent_target_fails_after_the_given_timeout_and_gets_no_hint():
    async with fake_target() as fake:
        fake.silent = True
        message = await failure_of_bench((fake.portal.host, fake.portal.port), "--timeout", "0.1")
    assert "0.1 s" in message
    assert "MTU" not in message
