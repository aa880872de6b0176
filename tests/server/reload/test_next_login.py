"""A change reports which connected hosts could not log in again, and those really cannot."""

import contextlib
import json
from dataclasses import replace

import pytest

from pyiscsi_target.client import (
    ClientError,
    CommandFailed,
    Credentials,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
)
from tests.support.frontends.commands import change, command, result_of
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.network import reserved_port

A, B = "127.0.0.1", "127.0.0.2"
SECRET, MUTUAL = b"secret-of-nodes", b"secret-of-target"
OWNER, OTHER = (
    Initiator(f"iqn.2026-11.example.test:{name}", credentials=Credentials("node", SECRET))
    for name in ("owner", "other")
)
SETTINGS, TARGET_CHANGE = ("settings", "change"), ("target", "change", TARGET)


class Cluster:
    """OWNER has reserved the disk through address B, and OTHER is connected through A."""

    def __init__(self, live, file, port):
        self.live, self.file, self.port = live, file, port
        self.split = f"portals={A}:{port},{B}:{port}"

    def connect(self, node, host):
        return Session.connect(Portal(host, self.port), TARGET, node)

    async def alerts(self, kind):
        problems = json.loads((await command("status", self.file, "--json")).stdout)["problems"]
        return [one["text"] for one in problems if one["kind"] == kind]

    def edit(self, old, new):
        assert old in self.file.read_text()
        self.file.write_text(self.file.read_text().replace(old, new))

    def split_in_the_file(self):
        self.edit(f'"0.0.0.0:{self.port}"', f'"{A}:{self.port}", "{B}:{self.port}"')


@contextlib.asynccontextmanager
async def cluster_in(directory, owner=OWNER):
    for name, secret in (("secret", SECRET), ("mutual", MUTUAL)):
        (directory / name).touch(0o600)
        (directory / name).write_bytes(secret)
    target = {
        "initiators": [OWNER.name, OTHER.name],
        "chap": {"user": "node", "secret_file": "secret"},
        "mutual_chap": {"user": "target", "secret_file": "mutual"},
    }
    with reserved_port() as port:
        server = {"portals": [f"0.0.0.0:{port}"]}
        config = config_of(directory, server=server, targets={TARGET: target})
        async with serving(config, directory) as live:
            cluster = Cluster(live, directory / "config.toml", port)
            async with (
                cluster.connect(OTHER, A) as cluster.other,
                cluster.connect(owner, B) as cluster.owner,
            ):
                await cluster.owner.ready(0)
                await Reservations(cluster.owner, 0).register(7)
                await Reservations(cluster.owner, 0).reserve(7, ReservationType.WRITE_EXCLUSIVE)
                yield cluster


def state_files(directory):
    files = (directory / "state").rglob("*port*")
    return {file: file.read_bytes() for file in files}


@pytest.mark.slow
async def test_a_change_that_costs_a_registration_needs_force(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        text, stored = cluster.file.read_text(), state_files(tmp_path)
        words = (*SETTINGS, "--set", cluster.split)
        preview = await result_of(cluster.file, *words, "--dry-run")
        (reason,) = preview["harmful"]
        assert OWNER.name in reason
        assert 'registration on disk "disk"' in reason
        assert (await result_of(cluster.file, *words))["error_kind"] == "in_use"
        assert stored
        assert (cluster.file.read_text(), state_files(tmp_path)) == (text, stored)

        preview = await change(cluster.file, *words, "--force", "--dry-run")
        (warning,) = (await change(cluster.file, *words, "--force"))["warnings"]
        assert preview["warnings"] == [warning]
        assert len(cluster.live.events("reload_warning")) == 1
        # The problem now existed before.
        later = await change(cluster.file, *SETTINGS, "--set", "max_connections=100")
        assert not later["warnings"]

        await cluster.owner.logout()
        async with cluster.connect(OWNER, B) as owner:
            await owner.ready(0)
            with pytest.raises(CommandFailed):
                await owner.write(0, 0, bytes(512))
            (alert,) = await cluster.alerts("registration_left")
            assert "portals" in alert
            assert "ISID" not in alert


@pytest.mark.slow
async def test_an_order_of_portals_that_keeps_the_registration_needs_nothing(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        portals = f'portals=["{B}:{cluster.port}", "{A}:{cluster.port}"]'
        assert not (await change(cluster.file, *SETTINGS, "--set", portals))["warnings"]
        await cluster.owner.reconnect()
        await cluster.owner.ready(0)
        await cluster.owner.write(0, 0, bytes(512))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["deny", "revocation in the file", "secret in the file"])
async def test_a_revocation_is_not_held_up_by_another_edit(tmp_path, how):
    async with cluster_in(tmp_path) as cluster:
        cluster.split_in_the_file()
        assert (await command("reload", cluster.file)).exit_code == 1
        if how == "revocation in the file":
            cluster.edit(f', "{OTHER.name}"', "")
        elif how == "secret in the file":
            (tmp_path / "secret").write_text("another-secret")
        words = ("deny", cluster.file, OTHER.name) if how == "deny" else ("reload", cluster.file)
        result = await command(*words)
        assert result.exit_code == 0, result.output
        assert "registration" in result.stderr
        with pytest.raises(ClientError):
            await cluster.connect(OTHER, A)


@pytest.mark.slow
async def test_a_command_without_the_force_option_only_warns(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        cluster.split_in_the_file()
        result = await change(cluster.file, "allow", "iqn.2026-11.example.test:new")
        assert ["registration" in one for one in result["warnings"]] == [True]


@pytest.mark.exhaustive(after=4)
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ((*TARGET_CHANGE, "--set", "header_digest=required"), "HeaderDigest"),
        ((*SETTINGS, "--set", "max_connections=1"), "max_connections"),
        ((*TARGET_CHANGE, "--mutual-chap", "off"), "mutual CHAP"),
        ((*TARGET_CHANGE, "--set", "data_digest=required"), "DataDigest"),
        ((*TARGET_CHANGE, "--set", "max_sessions=1"), "max_sessions"),
        ((*SETTINGS, "--set", "max_connections_per_address=1"), "max_connections_per_address"),
        (("target", "secret", "--stdin"), "secret"),
        (("target", "disable", TARGET, "--force"), "disabled"),
        (("portal", "disable", B, "--force"), "disabled"),
        (("deny", OWNER.name), "not allowed"),
    ],
)
async def test_a_predicted_denial_happens_and_raises_an_alert(tmp_path, words, cause):
    owner = replace(OWNER, credentials=Credentials("node", SECRET, "target", MUTUAL))
    async with cluster_in(tmp_path, owner) as cluster:
        for options in (["--dry-run"], []):
            result = await change(cluster.file, *words, *options, stdin="a-new-password")
            warnings = result["warnings"]
            assert any(OWNER.name in one and cause in one for one in warnings), warnings
            assert SECRET.decode() not in str(warnings)
        cluster.owner.drop()
        connections = cluster.live.app.connections
        await cluster.live.until(lambda: len(connections.sessions.by_key) < 2)
        with pytest.raises(ClientError):
            await cluster.connect(owner, B)
        assert await cluster.alerts("initiator_refused")


@pytest.mark.slow
async def test_the_alert_for_a_digest_clears_when_the_setting_is_reverted(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        await change(cluster.file, *TARGET_CHANGE, "--set", "header_digest=required")
        with pytest.raises(ClientError):
            await cluster.other.reconnect()
        await change(cluster.file, "disk", "change", "disk", "--set", "multi_writer=true")
        assert len(await cluster.alerts("initiator_refused")) == 1
        await change(cluster.file, *TARGET_CHANGE, "--reset", "header_digest")
        assert not await cluster.alerts("initiator_refused")


async def test_a_denied_address_can_be_dismissed_but_not_allowed(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        await change(cluster.file, "portal", "disable", A, "--force")
        with pytest.raises(ClientError):
            await cluster.connect(OTHER, A)
        assert json.loads((await command("allow", cluster.file, "--json")).stdout) == []
        await change(cluster.file, "initiator", "dismiss", A)
        assert not await cluster.alerts("initiator_refused")


@pytest.mark.slow
async def test_only_hosts_that_did_not_offer_a_digest_are_named(tmp_path):
    async with cluster_in(tmp_path, replace(OWNER, header_digest=True)) as cluster:
        result = await change(cluster.file, *TARGET_CHANGE, "--set", "header_digest=required")
        assert [OTHER.name in one for one in result["warnings"]] == [True]
        await cluster.owner.reconnect()


@pytest.mark.slow
async def test_a_small_max_burst_length_locks_nobody_out(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        result = await change(cluster.file, *TARGET_CHANGE, "--set", "max_burst_length=65536")
        assert not result["warnings"]
        await cluster.owner.reconnect()


@pytest.mark.slow
async def test_an_advertised_address_that_omits_a_path_is_reported(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        portals = f"portals={B}:{cluster.port},{A}:{cluster.port}"
        words = (*SETTINGS, "--set", portals, "--set", f"advertise={A}:{cluster.port}")
        (warning,) = (await change(cluster.file, *words))["warnings"]
        assert OWNER.name in warning
        assert "discovery" in warning


@pytest.mark.slow
async def test_a_lost_lun_is_reported(tmp_path):
    async with cluster_in(tmp_path) as cluster:
        warnings = (await change(cluster.file, "disk", "unmap", "disk", "--force"))["warnings"]
        assert any(OWNER.name in one and "LUN 0" in one for one in warnings)
