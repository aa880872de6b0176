"""`validate` and `bench` adapt to a correct target's login settings, or give advice that fits."""

import asyncio
import json
from functools import partial
from importlib import import_module

import pytest

from pyiscsi_target.admin.actions.targets import validate as validate_action
from pyiscsi_target.admin.actions.targets.own_target import find_access
from pyiscsi_target.client import Credentials, Initiator, Portal, Session
from pyiscsi_target.iscsi.constants import LoginStatus
from pyiscsi_target.iscsi.target.login import LoginError
from pyiscsi_target.load_generator.workloads import Load
from pyiscsi_target.server.login_policy import PeerPolicy
from pyiscsi_target.validate import Conclusion, Verdict, node_names, validate
from pyiscsi_target.validate.logins import DIGESTS_IF_REQUIRED
from tests.support.frontends.commands import succeeds
from tests.support.frontends.validation import checks_of, run
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.redirecting import TWO_PORTALS
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

LOGINS_ONLY = partial(validate, checks=checks_of("login"))
NODES = node_names(2)


def chap(directory, user):
    """Write a user's secret file, and return its table for a config."""
    file = directory / user
    file.touch(0o600)
    file.write_text(f"secret-of-{user}-user")
    return {"user": user, "secret_file": user}


def verdicts(report):
    return {result.check.id: result.verdict for result in report.results}


# Discovery


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("initiator", ["*", "192.0.2.7"], ids=["allowed", "temporary access"])
async def test_config_supplies_a_separate_discovery_secret(tmp_path, monkeypatch, initiator):
    monkeypatch.setattr("pyiscsi_target.cli.validate.run_checks", LOGINS_ONLY)
    discovery = {"chap": chap(tmp_path, "discovery"), "mutual_chap": chap(tmp_path, "server")}
    target = {"initiators": [initiator], "chap": chap(tmp_path, "node")}
    config = config_of(tmp_path, server={"discovery": discovery}, targets={TARGET: target})
    async with serving(config, tmp_path):
        done = await succeeds("validate", tmp_path / "config.toml", "--json")
    assert {check["verdict"] for check in json.loads(done.stdout)["checks"]} == {"pass"}


@pytest.mark.slow
async def test_web_ui_validates_with_a_separate_discovery_secret(tmp_path, monkeypatch):
    monkeypatch.setattr(validate_action, "run_checks", LOGINS_ONLY)
    async with serving_web_api(tmp_path) as page:
        await succeeds("settings", "change", page.config, "--discovery-stdin", stdin="twelve-bytes")
        done = await page.do(await page.preview("validate"))
    assert {check["verdict"] for check in done["result"]["checks"]} == {"pass"}


async def test_unknown_discovery_secret_only_warns_but_a_wrong_one_fails(tmp_path):
    config = config_of(tmp_path, server={"discovery": {"chap": chap(tmp_path, "discovery")}})
    async with serving(config, tmp_path) as live:
        unknown = await run(live, "login")
        wrong = await run(live, discovery_credentials=Credentials("typo", b"twelve-bytes"))
    assert (unknown.conclusion, verdicts(unknown)["discovery"]) == (Conclusion.READY, Verdict.WARN)
    assert "--chap-file" not in unknown.results[0].fix
    assert wrong.conclusion is Conclusion.NOT_READY
    assert '"typo"' in wrong.results[0].fix


# CHAP


async def test_config_supplies_a_secret_that_can_be_read(tmp_path):
    secrets = [chap(tmp_path, "old"), {"user": "new", "secret_file": "missing"}]
    async with serving(config_of(tmp_path, targets={TARGET: {"chap": secrets}}), tmp_path) as live:
        live.allowed_error = ""
        access = await asyncio.to_thread(
            find_access, tmp_path / "config.toml", None, NODES, may_rename=True
        )
    assert access.credentials is not None
    assert access.credentials.name == "old"


async def test_nodes_with_different_mutual_secrets_are_not_simulated_together(tmp_path):
    rules = [
        {"name": name, "chap": chap(tmp_path, "node"), "mutual_chap": chap(tmp_path, server_user)}
        for name, server_user in zip(NODES, "ab", strict=True)
    ]
    async with serving(config_of(tmp_path, targets={TARGET: {"initiators": rules}}), tmp_path):
        access = await asyncio.to_thread(
            find_access, tmp_path / "config.toml", None, NODES, may_rename=True
        )
    assert access.names == NODES[:1]


async def test_rejected_mutual_chap_is_not_answered_with_the_option_that_was_given(live):
    report = await run(live, "login", credentials=Credentials("a", b"a" * 12, "b", b"b" * 12))
    assert "uses mutual CHAP" in report.refused
    assert "--chap-file" not in report.refused


# Digests


async def test_digests_are_used_only_where_they_are_required(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"header_digest": "required"}})
    async with serving(config, tmp_path) as live:
        assert (await run(live, "login")).conclusion is Conclusion.READY
        initiator = Initiator(limits=DIGESTS_IF_REQUIRED)
        async with Session.connect(Portal(*live.address()), TARGET, initiator) as session:
            digests = session.parameters.header_digest, session.parameters.data_digest
    assert digests == (True, False)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "digests", [("header_digest", "data_digest"), ("header_digest",), ("data_digest",)], ids=str
)
async def test_bench_measures_a_target_that_requires_digests(tmp_path, monkeypatch, digests):
    bench = import_module("pyiscsi_target.cli.bench")
    monkeypatch.setattr(bench, "LOADS", [Load(4096, 2, writes=True)])
    target = {**dict.fromkeys(digests, "required"), "limits": {"first_burst_length": 513}}
    disks = {"scratch": {"path": "ram:", "size": "1MiB"}}
    async with serving(config_of(tmp_path, disks=disks, targets={TARGET: target}), tmp_path):
        options = ("--lun", 0, "--allow-writes", "--seconds", 0.1)
        done = await succeeds("bench", tmp_path / "config.toml", *options)
    assert "requires digests" in done.stderr


# Limits and paths


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("limit", ["session limit", "connection limit"])
@pytest.mark.parametrize("room", [3, 2])
async def test_limit_is_the_advice_for_every_login_that_it_prevents(tmp_path, limit, room):
    if limit == "session limit":
        config = config_of(tmp_path, targets={TARGET: {"limits": {"max_sessions": room}}})
    else:
        config = config_of(tmp_path, server={"max_connections_per_address": room})
    async with serving(config, tmp_path) as live:
        report = await run(live, "login", "portals", "second-session", "reinstatement", "one-lun")
    failures = [
        result for result in report.results if result.verdict in (Verdict.FAIL, Verdict.WARN)
    ]
    assert failures
    assert all(limit in result.fix for result in failures)
    assert verdicts(report)["one-lun"] is not Verdict.PASS


async def test_session_limit_that_allows_only_the_nodes_fails_no_check(tmp_path):
    """The second path that could not log in has no registration to clean up."""
    config = config_of(tmp_path, targets={TARGET: {"limits": {"max_sessions": len(NODES)}}})
    async with serving(config, tmp_path) as live:
        report = await run(
            live,
            "login",
            "portals",
            "second-session",
            "one-lun",
            "same-key-paths",
            initiator_names=NODES,
        )
    assert report.conclusion is Conclusion.UNPROVEN


async def test_portal_that_denies_this_machine_is_not_called_unreachable(tmp_path, monkeypatch):
    real = PeerPolicy.target_options

    def target_options(policy, *names):
        if policy._peer.portal.endpoint.port == live.address(1)[1]:
            raise LoginError(LoginStatus.AUTHORIZATION_FAILURE, "not from this address")
        return real(policy, *names)

    monkeypatch.setattr(PeerPolicy, "target_options", target_options)
    async with serving(config_of(tmp_path, server=TWO_PORTALS), tmp_path) as live:
        report = await run(live, "portals")
    assert "address is not allowed" in report.results[1].fix


async def test_alias_with_more_bytes_than_a_login_key_holds_is_truncated(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"alias": "é" * 255}})
    async with (
        serving(config, tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as session,
    ):
        assert session.declared["TargetAlias"] == "é" * 127
