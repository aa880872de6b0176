"""Initiators of one target can have their own CHAP secrets and their own LUNs."""

import json
import re

import pytest

from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.config.load import ConfigError
from pyiscsi_target.log import JsonFormatter, KeyValueFormatter
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

ONE, TWO, GUEST = (f"iqn.2026-11.example.test:{name}" for name in ("one", "two", "guest"))
SECRETS = {
    "one": b"password-of-one",
    "two": b"password-of-two",
    "all": b"password-of-all",
    "back": b"password-back",
}


def chap(user):
    return {"user": user, "secret_file": user}


RULES = [
    {"name": ONE, "chap": chap("one"), "mutual_chap": chap("back")},
    {"name": TWO, "chap": chap("two"), "luns": {0: "other"}},
    {"name": GUEST},
]
DISKS = {"disk": {"path": "ram:", "size": "1 MiB"}, "other": {"path": "ram:", "size": "2 MiB"}}


@pytest.fixture
def folder(tmp_path):
    for name, secret in SECRETS.items():
        (tmp_path / name).write_bytes(secret)
        (tmp_path / name).chmod(0o600)
    return tmp_path


async def log_in(live, name, user, *, mutual=False):
    credentials = None
    if user is not None:
        back = ("back", SECRETS["back"]) if mutual else ()
        credentials = Credentials(user, SECRETS[user], *back)
    portal = Portal(*live.address())
    async with Session.connect(portal, TARGET, Initiator(name, credentials=credentials)):
        pass


@pytest.mark.slow
async def test_each_initiator_needs_its_own_secret(folder):
    target = {"chap": chap("all"), "initiators": RULES}
    async with serving(config_of(folder, disks=DISKS, targets={TARGET: target}), folder) as live:
        await log_in(live, ONE, "one", mutual=True)
        await log_in(live, TWO, "two")
        await log_in(live, GUEST, "all")
        for name, user in ((TWO, "one"), (TWO, "all"), (TWO, None), (ONE, "two"), (GUEST, "one")):
            with pytest.raises(LoginRefused, match="authentication failure"):
                await log_in(live, name, user)


@pytest.mark.slow
async def test_other_initiators_need_no_secret_if_the_target_has_none(folder):
    config = config_of(folder, disks=DISKS, targets={TARGET: {"initiators": RULES}})
    async with serving(config, folder) as live:
        await log_in(live, GUEST, None)
        with pytest.raises(LoginRefused, match="authentication failure"):
            await log_in(live, TWO, None)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["one", None])
async def test_login_event_keeps_its_released_format(folder, user):
    """This includes the order of the keys, in both log formats."""
    targets = {TARGET: {"initiators": RULES}}
    name = GUEST if user is None else ONE
    async with serving(config_of(folder, disks=DISKS, targets=targets), folder) as live:
        await log_in(live, name, user)
        (record,) = (one for one in live.records if one.getMessage() == "login")
    assert re.fullmatch(
        rf"time=\S+Z level=info event=login initiator={name} target={TARGET} isid=[0-9a-f]{{12}}"
        r" peer=127\.0\.0\.1:\d+ tsih=1 header_digest=(true|false) data_digest=(true|false)"
        + (f" chap={user}" if user else ""),
        KeyValueFormatter().format(record),
    )
    fields = json.loads(JsonFormatter().format(record))
    assert fields.get("chap") == user
    assert [*fields][:4] == ["time", "level", "event", "initiator"]


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ({"mutual_chap": chap("back")}, r"initiators\[0\].mutual_chap: needs chap as well"),
        ({"chap": []}, r"initiators\[0\].chap"),
        ({"chap": chap("one"), "mutual_chap": chap("one")}, "has the same secret as a chap"),
    ],
)
def test_invalid_initiator_chap_is_rejected(folder, rule, message):
    with pytest.raises(ConfigError, match=message):
        config_of(folder, targets={TARGET: {"initiators": [{"name": ONE, **rule}]}})
