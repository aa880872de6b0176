"""Who was refused lately, and why: in the log and in a list for the operator."""

from typing import Any

import pytest

from pyiscsi_target.client import LoginRefused
from pyiscsi_target.server.access.denied_logins import DENIED_LOGINS_MAX, DeniedLogins
from pyiscsi_target.server.login_policy import REPLACED
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

STRANGER = "iqn.2026-11.example.test:stranger"
OTHER = "iqn.2026-11.example.test:other"
SECRET = "a-secret-of-16-b"


def refused(live):
    return [(one.initiator, one.target, one.reason) for one in live.app.service.refusals]


async def discover(live, initiator):
    peer = await (await live.connect()).log_in(None, initiator=initiator)
    return await peer.discover()


async def test_a_discovery_that_finds_nothing_is_listed(tmp_path):
    targets = {TARGET: {"initiators": [INITIATOR]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        assert await discover(live, INITIATOR)
        assert not live.events("discovery_empty")
        assert await discover(live, STRANGER) == []
        (line,) = live.events("discovery_empty")
        assert line["initiator"] == STRANGER
        assert str(line["peer"]).startswith("127.0.0.1:")
        assert "pyiscsi-target allow" in line["hint"]
        assert refused(live) == [
            (STRANGER, "discovery", "the initiator is not allowed on any target")
        ]


async def test_the_news_of_another_gateway_is_no_refusal(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(REPLACED)
        assert not live.events("login_denied")
        assert refused(live) == []


async def test_refused_logins_are_listed(tmp_path):
    """The list has the last refusal of each initiator at each target, until it gets in there."""
    (tmp_path / "secret").write_text(SECRET)
    chap = {"user": "host", "secret_file": "secret"}
    targets: dict[str, dict[str, Any]] = {
        TARGET: {"initiators": [INITIATOR]},
        OTHER: {"initiators": [INITIATOR], "chap": chap},
    }
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        for initiator, target in (
            (STRANGER, TARGET),
            (INITIATOR, "iqn.2026-11.example.test:typo"),
            (INITIATOR, OTHER),
        ):
            with pytest.raises(LoginRefused):
                await live.log_in(target, initiator=initiator)
        hints = ["hint" in line and line["hint"] for line in live.events("login_denied")]
        assert [bool(hint) for hint in hints] == [True, False, False]
        stranger, typo, without_password = refused(live)
        assert stranger == (STRANGER, TARGET, "the initiator is not allowed on this target")
        assert (typo[1], without_password[1]) == ("iqn.2026-11.example.test:typo", OTHER)
        await live.log_in()
        assert refused(live) == [stranger, without_password]


async def test_a_host_that_may_use_only_one_of_its_targets(tmp_path):
    """Each login tells about its own target, in both orders."""
    targets = {TARGET: {}, OTHER: {"initiators": [STRANGER]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        for target in (OTHER, TARGET, OTHER):
            if target == TARGET:
                await live.log_in(target)
            else:
                with pytest.raises(LoginRefused):
                    await live.log_in(target)
            assert [(one.initiator, one.target) for one in live.app.service.refusals] == [
                (INITIATOR, OTHER)
            ]


def test_a_flood_from_one_address_leaves_the_others():
    refusals = DeniedLogins()
    refusals.add("iqn.node", "192.0.2.1", TARGET, "")
    for number in range(3 * DENIED_LOGINS_MAX):
        refusals.add(f"iqn.{number}", "192.0.2.66", TARGET, "")
    found = [refusal.initiator for refusal in refusals]
    assert len(found) == DENIED_LOGINS_MAX
    assert (found[0], found[-1]) == ("iqn.node", f"iqn.{3 * DENIED_LOGINS_MAX - 1}")
