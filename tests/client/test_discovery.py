"""Discovery returns the targets of a portal."""

import pytest

from pyiscsi_target.client import (
    BadAnswer,
    ConnectionLost,
    Credentials,
    DiscoveredTarget,
    Initiator,
    LoginRefused,
    Portal,
    TargetAddress,
    TimedOut,
    discover,
)
from pyiscsi_target.iscsi.target.events import SessionRequested
from tests.support.protocol.engine import Policy
from tests.support.protocol.fake_target import fake_target
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

IQN = "iqn.2026-11.lab.example"


@pytest.mark.slow
async def test_discovery_lists_every_portal_of_the_target(tmp_path):
    portals = ["127.0.0.1:0", "127.0.0.2:0"]
    config = config_of(tmp_path, server={"portals": portals})
    async with serving(config, tmp_path) as live:
        first, second = (Portal(*live.address(number)) for number in (0, 1))
        (found,) = await discover(first)
        assert found.name == TARGET
        assert found.addresses == (TargetAddress(first, 1), TargetAddress(second, 2))
        assert found.portals == [first, second]


async def test_target_without_addresses_gets_the_discovery_portal():
    targets = {f"{IQN}:a": ["10.0.0.1:3260,1", "[2001:db8::1]:860,2"], f"{IQN}:b": []}
    async with fake_target(Policy(targets=targets)) as fake:
        assert await discover(fake.portal) == [
            DiscoveredTarget(
                f"{IQN}:a",
                (
                    TargetAddress(Portal("10.0.0.1"), 1),
                    TargetAddress(Portal("2001:db8::1", 860), 2),
                ),
            ),
            DiscoveredTarget(f"{IQN}:b", (TargetAddress(fake.portal),)),
        ]
        await fake.until(lambda: fake.losses == [None])


async def test_portal_without_targets_returns_an_empty_list():
    async with fake_target(Policy(targets={})) as fake:
        assert await discover(fake.portal) == []


async def test_malformed_address_raises_bad_answer():
    async with fake_target(Policy(targets={f"{IQN}:a": ["nowhere:x,1"]})) as fake:
        with pytest.raises(BadAnswer, match=f"TargetAddress of {IQN}:a: 'nowhere:x'"):
            await discover(fake.portal)


async def test_protected_discovery_needs_credentials():
    known = Credentials("host", b"a secret of ours")
    async with fake_target(Policy(discovery_credentials=known)) as fake:
        assert len(await discover(fake.portal, Initiator(credentials=known))) == 1
        with pytest.raises(LoginRefused):
            await discover(fake.portal)


@pytest.mark.usefixtures("steady_clock")
async def test_silent_target_times_out_the_login():
    async with fake_target() as fake:
        fake.silent = True
        with pytest.raises(ConnectionLost, match="login timed out after"):
            await discover(fake.portal, timeout_s=0.01)


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_target_that_stalls_after_login_times_out_send_targets():
    async with fake_target() as fake:

        def only_log_in(data):
            target = fake.targets[-1]
            logged_in = any(isinstance(event, SessionRequested) for event in target.events)
            return b"" if logged_in else target.feed(data)

        fake.script = only_log_in
        with pytest.raises(TimedOut, match="no response to SendTargets"):
            await discover(fake.portal, timeout_s=0.5)
        await fake.until(lambda: bool(fake.losses))
