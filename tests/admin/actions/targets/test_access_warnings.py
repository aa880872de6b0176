"""The warnings that a user meets while tightening the access to a lab."""

import shlex

import pytest

from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from tests.support.frontends.commands import change, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

SHORT = "iqn.1991-05.com.microsoft:node1"
REAL = f"{SHORT}.corp.example"
NETWORKS = [f"10.{number}.0.0/16" for number in range(7)]
SECRET, MUTUAL = "secret-of-node1", "secret-of-target"
OWN_SECRET = f"target change {TARGET} --initiator node1 --chap-stdin"


def config_with(directory, *initiators):
    return config_of(directory, targets={TARGET: {"initiators": [*initiators]}})


async def warnings_of(directory, command, stdin=SECRET):
    return (await change(directory / "config.toml", *command.split(), stdin=stdin))["warnings"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("command", ["deny node1", OWN_SECRET])
async def test_short_name_of_an_unused_entry_warns_with_the_full_name(tmp_path, command):
    config_with(tmp_path, SHORT, REAL, f"{SHORT}0.corp.example")
    (warning,) = await warnings_of(tmp_path, command)
    assert REAL in warning
    assert await warnings_of(tmp_path, "deny node1.corp.example") == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [REAL, "iqn.2026-11.example.test:node1.lab"])
async def test_denied_or_connected_node_with_the_same_short_name_is_named(tmp_path, name):
    async with serving(config_with(tmp_path, SHORT), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=name)
        (warning,) = await warnings_of(tmp_path, "allow node1")
        assert name in warning
        await warnings_of(tmp_path, "allow 127.0.0.1")
        await live.log_in(initiator=name)
        assert name in (await warnings_of(tmp_path, "deny node1"))[0]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("order", [1, -1], ids=["mutual first", "own secret first"])
async def test_advice_for_a_missing_mutual_secret_lets_the_node_in(tmp_path, order):
    mutual = f"target change {TARGET} --chap-stdin --mutual-user server --mutual-stdin"
    steps = [(mutual, f"secret-of-others\n{MUTUAL}"), (OWN_SECRET, SECRET)]
    credentials = Credentials("initiator", SECRET.encode(), "server", MUTUAL.encode())
    node = Initiator(REAL, credentials=credentials)
    async with serving(config_with(tmp_path, REAL), tmp_path) as live:
        for command, stdin in steps[::order]:
            warnings = await warnings_of(tmp_path, command, stdin)
        with pytest.raises(LoginRefused):
            await Session.connect(Portal(*live.address()), TARGET, node)
        remedy = warnings[-1].partition("run: pyiscsi-target")[2]
        assert not (await succeeds(*shlex.split(remedy), stdin=MUTUAL)).stderr
        async with Session.connect(Portal(*live.address()), TARGET, node) as session:
            assert await session.report_luns()


@pytest.mark.parametrize("command", ["deny 10.0.0.1", f"target change {TARGET} --allow {REAL}"])
async def test_replacing_an_address_with_a_name_advises_no_denial(tmp_path, command):
    config_with(tmp_path, "10.0.0.1", REAL)
    assert "deny" not in " ".join(await warnings_of(tmp_path, command))


async def test_entries_with_the_same_effect_share_a_sentence(tmp_path):
    config_with(tmp_path, REAL, *NETWORKS, {"address": "192.0.2.0/24", "luns": {1: "disk"}})
    same, different, advice = await warnings_of(tmp_path, "deny node1")
    assert all(f"'{network}'" in same for network in NETWORKS)
    assert "'192.0.2.0/24'" in different
    assert "deny" in advice


async def test_hidden_entry_is_reported_once(tmp_path):
    config_with(tmp_path, *NETWORKS, "iqn.*")
    first, others = await warnings_of(tmp_path, OWN_SECRET.replace("node1", "iqn.*"))
    assert NETWORKS[0] in first
    assert all(network in others for network in NETWORKS[1:])
