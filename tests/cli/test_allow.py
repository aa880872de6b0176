"""`allow` and `deny`: the config changes, and the running server applies that."""

import asyncio
import json
import shlex

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.cli import main
from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.config.load import load_config
from pyiscsi_target.server.reload import reloader
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

OTHER_TARGET = "iqn.2026-11.example.test:other"
NODE_1, NODE_2, NODE_3 = (f"iqn.2026-11.example.test:node{number}" for number in (1, 2, 3))
CONFIG = f"""\
[targets."{TARGET.upper()}"]  # the lab
initiators = [
    "{NODE_1}",  # the first node
    {{ name = "{NODE_2}", address = "192.0.2.0/24" }},
    "192.0.2.7",  # the old one
]
luns = {{}}
"""


def invoke(command, config, *options, answer=None):
    return CliRunner().invoke(main, [command, str(config), *options], input=answer)


def allowed(config, target=TARGET):
    return [str(rule) for rule in load_config(config).targets[target].initiators]


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(CONFIG)
    return path


# Without a server


def test_deny_undoes_allow(config):
    done = invoke("allow", config, NODE_3.upper())
    assert (done.exit_code, done.stdout) == (
        0,
        f"Allowed {NODE_3} on target {TARGET}.\nSaved {config}; no server is running.\n",
    )
    assert config.read_text() == CONFIG.replace("old one\n", f'old one\n    "{NODE_3}",\n')
    assert not invoke("deny", config, NODE_3).exit_code
    assert config.read_text() == CONFIG


def test_allowing_a_node_again_changes_nothing(config):
    assert not invoke("allow", config, NODE_1).exit_code
    assert config.read_text() == CONFIG


@pytest.mark.slow
def test_pasted_initiator_names_are_cleaned_up(config):
    assert not invoke("allow", config, f" InitiatorName={NODE_3},").exit_code
    assert allowed(config)[-1] == NODE_3
    assert not invoke("deny", config, f"'{NODE_3}'\n").exit_code
    assert config.read_text() == CONFIG
    assert not invoke("allow", config, f"{NODE_2},{NODE_3}").exit_code
    assert allowed(config)[-2:] == [NODE_2, NODE_3]
    swapped = CliRunner().invoke(main, ["allow", NODE_3, str(config)])
    assert f"{NODE_3} is an iSCSI name; specify the config before it" in swapped.stderr


def test_deny_removes_an_entry_as_it_is_written(config):
    for entry in (NODE_2, "192.0.2.7"):
        assert not invoke("deny", config, entry).exit_code
    assert allowed(config) == [NODE_1]
    refused = invoke("deny", config, "192.0.2.7")
    assert refused.exit_code == 2
    assert f"has no entry '192.0.2.7'; its entries are: {NODE_1}" in refused.stderr


def test_entries_in_every_form_can_be_added_and_removed(config):
    config.write_text(f'[[targets."{TARGET}".initiators]]\nname = "iqn.2026-11.example.test:*"\n')
    assert not invoke("allow", config, "192.0.2.0/24", "sql1.lab.example", NODE_1).exit_code
    sql1 = "iqn.1991-05.com.microsoft:sql1.lab.example"
    assert allowed(config)[1:] == ["192.0.2.0/24", sql1, NODE_1]
    config.write_text(f'[targets."{TARGET}"]\ninitiators = ["iqn.2026* eui.*", "{NODE_1}"]\n')
    assert "'iqn.2026*' allows" in invoke("deny", config, "node1").stderr
    assert not invoke("deny", config, "eui.*").exit_code
    assert allowed(config) == ["iqn.2026*"]


@pytest.mark.parametrize(
    "words", ["192.168.1.x", "192.168.1.0 255.255.255.0", f"config.tml {NODE_3}"]
)
def test_a_typo_allows_nobody(config, monkeypatch, words):
    monkeypatch.chdir(config.parent)
    assert CliRunner().invoke(main, ["allow", *words.split()]).exit_code == 2
    assert config.read_text() == CONFIG


@pytest.mark.parametrize("entry", [f"IQN:{NODE_3}", "dnsname:sql1.lab", "IPV6ADDRESS:2001:DB8::1"])
def test_deny_undoes_allow_with_a_microsoft_id(config, entry):
    assert invoke("allow", config, entry).exit_code == 0
    assert len(allowed(config)) == 4
    assert invoke("deny", config, entry).exit_code == 0
    assert config.read_text() == CONFIG


def test_one_of_several_targets_must_be_chosen(config):
    config.write_text(f'{CONFIG}[[targets."{OTHER_TARGET}".initiators]]\nname = "{NODE_1}"\n')
    refused = invoke("allow", config, NODE_3)
    assert "choose one with --target" in refused.stderr
    assert not invoke("allow", config, NODE_3, "--target", OTHER_TARGET).exit_code
    assert allowed(config, OTHER_TARGET) == [NODE_1, NODE_3]
    assert NODE_3 not in allowed(config)


# With a server


async def command(*arguments, answer=None):
    """Run the command while the server runs in this event loop."""
    return await asyncio.to_thread(invoke, *arguments, answer=answer)


async def discover(live, initiator):
    peer = await (await live.connect()).log_in(None, initiator=initiator)
    return await peer.discover()


async def test_last_allows_the_most_recently_denied_initiator(tmp_path):
    path = tmp_path / "config.toml"
    targets = {TARGET: {"initiators": [NODE_1]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        assert "no recent denied logins" in (await command("allow", path)).stdout
        assert (await command("allow", path, "--last")).exit_code == 1
        assert await discover(live, NODE_2) == []
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=NODE_3)

        asked = await command("allow", path, "--last", answer="n\n")
        assert asked.exit_code == 1
        assert f"{NODE_3} at 127.0.0.1 was denied" in asked.stderr
        assert allowed(path) == [NODE_1]

        for answer, options in (("y\n", ["--last"]), (None, ["--last", "--yes"])):
            done = await command("allow", path, *options, answer=answer)
            assert not done.exit_code, done.output
        assert allowed(path) == [NODE_1, NODE_3, NODE_2]
        listed = json.loads((await command("allow", path, "--json")).stdout)
        assert [(one["initiator"], one["admitted"]) for one in listed] == [
            (NODE_2, True),
            (NODE_3, True),
        ]
        await live.log_in(initiator=NODE_3)
        assert await discover(live, NODE_2)
        assert NODE_3 not in (await command("allow", path)).stdout


@pytest.mark.parametrize(
    "name",
    [
        "iqn.2008-11.org.linux-kvm",
        "iqn.2009-08.com.sun.virtualbox.initiator",
        "iqn.2007-10.com.github:sahlberg:libiscsi:iscsi-ls",
        "iqn.2015-01.com.localhost:initiator",
        pytest.param("iqn.2019-04.org.fio:fio", marks=pytest.mark.slow),
        pytest.param(
            "iqn.2010-04.org.ipxe:ffffffff-ffff-ffff-ffff-ffffffffffff", marks=pytest.mark.slow
        ),
        pytest.param(
            "iqn.2010-04.org.ipxe:03000200-0400-0500-0006-000700080009", marks=pytest.mark.slow
        ),
    ],
)
async def test_all_advice_for_a_shared_default_name_includes_the_address(tmp_path, name):
    path, entry = tmp_path / "config.toml", f"{name} at 127.0.0.1"
    async with serving(config_of(tmp_path, targets={TARGET: {"initiators": []}}), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=name)
        for listing in ("status", "allow"):
            assert shlex.quote(entry) in (await command(listing, path)).stdout
        (event,) = live.events("login_denied")
        _, *hint = shlex.split(event["hint"].partition("run: ")[2])
        assert (await command(*hint, answer="y\n")).exit_code == 0
        await live.log_in(initiator=name)
    assert allowed(path) == [entry]


async def test_machines_that_share_a_name_are_listed_separately(tmp_path):
    name, addresses = "iqn.2008-11.org.linux-kvm", ("192.0.2.7", "198.51.100.7")
    path = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, targets={TARGET: {"initiators": []}}), tmp_path) as live:
        for address in addresses:
            live.app.running.denied_logins.add(name, address, TARGET, "not allowed")
        status = (await command("status", path)).stdout
    assert all(f"'{name} at {address}'" in status for address in addresses)
    assert "any host" in invoke("allow", path, name).stderr


@pytest.mark.parametrize(
    ("attempts", "is_allowed"),
    [
        ([(NODE_1, None)], True),
        ([(NODE_3, None), (NODE_1, None)], False),
        ([(NODE_1, TARGET)], False),
        ([(NODE_3, TARGET), (NODE_1, TARGET)], False),
    ],
    ids=["discovery", "discovery and stranger", "first target", "first target and stranger"],
)
async def test_last_for_a_second_target_never_guesses(tmp_path, attempts, is_allowed):
    path = tmp_path / "config.toml"
    targets = {TARGET: {"initiators": []}, OTHER_TARGET: {"initiators": []}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        for initiator, target in attempts:
            if target is None:
                await discover(live, initiator)
                continue
            with pytest.raises(LoginRefused):
                await live.log_in(initiator=initiator)
        await command("allow", path, "--last", "--yes", "--target", TARGET)
        second = await command("allow", path, "--last", "--yes", "--target", "other")
    assert allowed(path) == [NODE_1]
    assert (second.exit_code, allowed(path, OTHER_TARGET)) == (
        (0, [NODE_1]) if is_allowed else (1, [])
    )
    assert all(initiator in second.output for initiator, _ in attempts)
    assert "already allows" not in second.output


@pytest.mark.slow
async def test_last_can_be_repeated_for_one_of_two_targets(tmp_path):
    path = tmp_path / "config.toml"
    targets = {TARGET: {"initiators": []}, OTHER_TARGET: {"initiators": []}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        await discover(live, NODE_1)
        await discover(live, NODE_2)
        for status in (0, 0, 1):
            done = await command("allow", path, "--last", "--yes", "--target", TARGET)
            assert done.exit_code == status
    assert allowed(path) == [NODE_2, NODE_1]


async def test_last_reports_a_missing_chap_secret(tmp_path):
    """The node is already allowed, so `allow --last` must explain the real cause."""
    path, secret = tmp_path / "config.toml", tmp_path / "secret"
    secret.write_text("a-good-secret")
    target = {"initiators": [NODE_1], "chap": {"user": "lab", "secret_file": "secret"}}
    async with serving(config_of(tmp_path, targets={TARGET: target}), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=NODE_1)
        assert "requires CHAP" in (await command("allow", path)).stdout
        last = await command("allow", path, "--last")
        secret.write_text("a-good-secret ")  # as cmd.exe's `echo` writes it
        await command("reload", path)
        wrong = Initiator(NODE_1, credentials=Credentials("lab", b"a-good-secret"))
        with pytest.raises(LoginRefused):
            await Session.connect(Portal(*live.address()), TARGET, wrong)
        assert f"{secret} ends with a space" in (await command("allow", path)).stdout
    assert last.exit_code == 1
    assert f"{NODE_1} at 127.0.0.1 was denied" in last.stderr
    assert (
        f'allows it; configure it with the CHAP user "lab" and the secret in {secret}'
        in last.stderr
    )


async def test_deny_warns_of_a_write_that_is_still_running(tmp_path, monkeypatch):
    """Another node must not take over before it completes."""
    monkeypatch.setattr(reloader, "END_TIMEOUT_S", 0)
    config = config_of(tmp_path, targets={TARGET: {"initiators": [INITIATOR]}})
    async with serving(config, tmp_path) as live:
        live.allowed_error = "reload_unfinished"
        peer = await live.log_in()
        store = live.hold()
        await peer.send(peer.scsi(write_16(0, 1), data=bytes(512), immediate_bytes=512)[1])
        await store.begun.get()
        denied = await command("deny", tmp_path / "config.toml", INITIATOR)
        store.gate.set()
    assert denied.exit_code == 1
    assert "may yet write" in denied.stderr


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("name", "correction"), [(f"InitiatorName={NODE_2}", "'initiatorname='"), (f"{NODE_2};", "';'")]
)
async def test_denied_name_that_tidying_would_change_is_not_saved(tmp_path, name, correction):
    path = tmp_path / "config.toml"
    targets = {TARGET: {"initiators": [NODE_1]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        await discover(live, name)
        last = await command("allow", path, "--last", "--yes")
        assert (last.exit_code, allowed(path)) == (2, [NODE_1])
        assert correction in last.stderr

        listing = (await command("allow", path)).stdout
        assert correction in listing
        assert "To allow" not in listing

        (alert,) = (await asyncio.to_thread(ask, tmp_path / "state", "status"))["alerts"]
        assert correction in alert["remedy"]
        assert correction in (await command("status", path)).stdout  # which abbreviates names
        assert [remedy["action"] for remedy in alert["actions"]] == ["dismiss"]

        pasted = await command("allow", path, name, "--dry-run")
        assert (pasted.exit_code, correction in pasted.stderr) == (0, True)
