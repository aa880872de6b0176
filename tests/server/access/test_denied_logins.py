"""Recently denied logins and their reasons, in the log and in the operator's list."""

from typing import Any

import pytest

from pyiscsi_target.client import LoginRefused
from pyiscsi_target.server.access.denied_logins import (
    DENIED_LOGINS_MAX,
    DeniedLogins,
    name_correction,
)
from pyiscsi_target.server.login_policy import REPLACED
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

UNKNOWN = "iqn.2026-11.example.test:stranger"
OTHER = "iqn.2026-11.example.test:other"
SECRET = "a-secret-of-16-b"


def refused(live):
    return [(one.initiator, one.target, one.reason) for one in live.app.running.denied_logins]


async def discover(live, initiator):
    peer = await (await live.connect()).log_in(None, initiator=initiator)
    return await peer.discover()


async def test_a_discovery_that_finds_nothing_is_listed(tmp_path):
    targets = {TARGET: {"initiators": [INITIATOR]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        assert await discover(live, INITIATOR)
        assert not live.events("discovery_empty")
        assert await discover(live, UNKNOWN) == []
        (line,) = live.events("discovery_empty")
        assert line["initiator"] == UNKNOWN
        assert str(line["peer"]).startswith("127.0.0.1:")
        assert "pyiscsi-target allow" in line["hint"]
        assert refused(live) == [
            (UNKNOWN, "discovery", "the initiator is not allowed on any target")
        ]


async def test_notice_from_another_gateway_is_not_a_denied_login(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(REPLACED)
        assert not live.events("login_denied")
        assert refused(live) == []


@pytest.mark.slow
async def test_denied_logins_are_listed_until_the_initiator_logs_in(tmp_path):
    """The list has the last denial of each initiator at each target."""
    (tmp_path / "secret").write_text(SECRET)
    chap = {"user": "host", "secret_file": "secret"}
    targets: dict[str, dict[str, Any]] = {
        TARGET: {"initiators": [INITIATOR]},
        OTHER: {"initiators": [INITIATOR], "chap": chap},
    }
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        for initiator, target in (
            (UNKNOWN, TARGET),
            (INITIATOR, "iqn.2026-11.example.test:typo"),
            (INITIATOR, OTHER),
        ):
            with pytest.raises(LoginRefused):
                await live.log_in(target, initiator=initiator)
        hints = ["hint" in line and line["hint"] for line in live.events("login_denied")]
        assert [bool(hint) for hint in hints] == [True, False, False]
        unknown, typo, without_secret = refused(live)
        assert unknown == (UNKNOWN, TARGET, "the initiator is not allowed on this target")
        assert (typo[1], without_secret[1]) == ("iqn.2026-11.example.test:typo", OTHER)
        await live.log_in()
        assert refused(live) == [unknown, without_secret]


@pytest.mark.slow
async def test_login_to_one_target_keeps_the_denial_at_another(tmp_path):
    """This holds in either order."""
    targets = {TARGET: {}, OTHER: {"initiators": [UNKNOWN]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        for target in (OTHER, TARGET, OTHER):
            if target == TARGET:
                await live.log_in(target)
            else:
                with pytest.raises(LoginRefused):
                    await live.log_in(target)
            assert [(one.initiator, one.target) for one in live.app.running.denied_logins] == [
                (INITIATOR, OTHER)
            ]


def test_flood_from_one_address_does_not_evict_other_entries():
    refusals = DeniedLogins()
    refusals.add("iqn.node", "192.0.2.1", TARGET, "")
    for number in range(3 * DENIED_LOGINS_MAX):
        refusals.add(f"iqn.{number}", "192.0.2.66", TARGET, "")
    found = [refusal.initiator for refusal in refusals]
    assert len(found) == DENIED_LOGINS_MAX
    assert (found[0], found[-1]) == ("iqn.node", f"iqn.{3 * DENIED_LOGINS_MAX - 1}")


def test_repeated_denial_moves_to_the_end_of_the_list():
    """`allow --last` takes the last entry for the most recent attempt."""
    denials = DeniedLogins()
    for initiator in (UNKNOWN, OTHER, UNKNOWN):
        denials.add(initiator, "192.0.2.1", TARGET, "")
    assert [denial.initiator for denial in denials] == [OTHER, UNKNOWN]


@pytest.mark.parametrize(
    ("name", "fact"),
    [
        (f"initiatorname={UNKNOWN}", " 'initiatorname=' "),
        (f'"{UNKNOWN}"', """ '"' and '"' """),
        (f"{UNKNOWN};", " ';' "),
        (f"{UNKNOWN}\N{FULLWIDTH DIGIT ONE}", "lookalike"),
        (f"{UNKNOWN};{OTHER}", "several names"),
        ("initiatorname=", "not an iSCSI name"),
        ("iqn.*", "not a valid iSCSI name"),
    ],
)
def test_name_that_no_rule_can_match_has_a_correction(name, fact):
    assert fact in str(name_correction(name))


@pytest.mark.parametrize("name", [UNKNOWN, UNKNOWN.upper(), f"{UNKNOWN}_1"])
def test_name_that_a_rule_can_match_needs_no_correction(name):
    assert name_correction(name) is None
