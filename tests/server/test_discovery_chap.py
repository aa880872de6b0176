"""Discovery by an initiator that offers only CHAP, as ESXi does."""

from typing import Any

import pytest

from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, discover
from pyiscsi_target.iscsi.constants import LoginStatus
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving

ONE, TWO, SHARED, DISABLED, FOREIGN = (
    f"iqn.2026-11.example.test:{name}" for name in ("one", "two", "shared", "disabled", "foreign")
)
STRANGER = "iqn.2026-11.example.test:stranger"


def secret(user):
    return user.ljust(16, "#")


def chap(directory, user):
    (directory / user).write_text(secret(user))
    return {"user": user, "secret_file": user}


def lab(directory, **server):
    rule = {"name": INITIATOR, "chap": chap(directory, "own"), "mutual_chap": chap(directory, "m2")}
    allowed = {"initiators": [INITIATOR]}
    targets: dict[str, dict[str, Any]] = {
        SHARED: {**allowed, "chap": chap(directory, "one")},
        ONE: {**allowed, "chap": chap(directory, "one"), "mutual_chap": chap(directory, "m1")},
        TWO: {"initiators": [rule], "chap": chap(directory, "overridden")},
        DISABLED: {**allowed, "chap": chap(directory, "disabled"), "enabled": False},
        FOREIGN: {"initiators": [f"{STRANGER}2"], "chap": chap(directory, "foreign")},
    }
    return serving(config_of(directory, targets=targets, server=server), directory)


async def found(live, user=None, mutual=None, name=INITIATOR):
    mutual_secret = mutual and secret(mutual).encode()
    credentials = user and Credentials(user, secret(user).encode(), mutual, mutual_secret)
    targets = await discover(Portal(*live.address()), Initiator(name, credentials=credentials))
    return {one.name for one in targets}


async def denial(live, *arguments, **more):
    """Return the status and the alert of a discovery that is denied."""
    with pytest.raises(LoginRefused) as refused:
        await found(live, *arguments, **more)
    (alert,) = live.app.status.alerts.find()
    return refused.value.status, alert


@pytest.mark.slow
async def test_credentials_of_any_visible_target_show_what_open_discovery_shows(tmp_path):
    async with lab(tmp_path) as live:
        for user, mutual in (None, None), ("one", None), ("one", "m1"), ("own", "m2"):
            assert await found(live, user, mutual) == {ONE, TWO, SHARED}


async def test_other_credentials_are_denied_and_the_alert_names_a_valid_secret(tmp_path):
    async with lab(tmp_path) as live:
        for user in "overridden", "disabled", "foreign", "unknown":
            status, alert = await denial(live, user)
            assert status == LoginStatus.AUTHENTICATION_FAILURE
            assert str(tmp_path / "one") in alert.remedy
        assert live.events("login_denied")


async def test_alert_offers_to_allow_an_unknown_initiator(tmp_path):
    async with lab(tmp_path) as live:
        status, alert = await denial(live, "one", name=STRANGER)
        assert status == LoginStatus.AUTHORIZATION_FAILURE
        assert "allow" in str(alert.command)


async def test_alert_advises_against_chap_if_no_target_has_it(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        _, alert = await denial(live, "one")
        assert "CHAP for discovery" in alert.remedy


async def test_discovery_secret_excludes_the_secrets_of_targets(tmp_path):
    async with lab(tmp_path, discovery={"chap": chap(tmp_path, "finder")}) as live:
        assert await found(live, "finder") == {ONE, TWO, SHARED}
        for user in "one", None:
            assert (await denial(live, user))[0] == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.slow
@pytest.mark.parametrize("user", ["one", "finder"])
async def test_alert_for_missing_mutual_chap_does_not_blame_the_secret(tmp_path, user):
    targets = {ONE: {"initiators": [INITIATOR], "chap": chap(tmp_path, "one")}}
    server = {"discovery": {"chap": chap(tmp_path, user)}} if user == "finder" else {}
    async with serving(config_of(tmp_path, targets=targets, server=server), tmp_path) as live:
        _, alert = await denial(live, user, "m1")
        assert alert.remedy.startswith("Turn off mutual CHAP for discovery")
