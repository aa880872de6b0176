"""`validate CONFIG` finds the URL, the initiator names and the CHAP secrets."""

import asyncio
import json
import re
from functools import partial
from ipaddress import ip_interface
from unittest.mock import Mock

import pytest

from pyiscsi_target.admin.actions.targets import own_target
from pyiscsi_target.admin.control import ask
from pyiscsi_target.backup.offline_lock import holding
from pyiscsi_target.load_generator.probe import NotMeasured
from pyiscsi_target.server import local_addresses
from pyiscsi_target.server.access.acl import Source
from pyiscsi_target.validate import CHECKS, node_names, validate
from tests.support.frontends.commands import command, fails, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

RUN_CHECKS = "pyiscsi_target.cli.validate.run_checks"
NODES = [f"iqn.1991-05.com.microsoft:node{number}.lab" for number in (1, 2)]
CHAP = {
    "chap": {"user": "nodes", "secret_file": "one"},
    "mutual_chap": {"user": "target", "secret_file": "two"},
}
OWN_CHAP = {"name": NODES[0], "chap": {"user": "own", "secret_file": "one"}}


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    ("target", "name"),
    [
        ({"initiators": NODES, **CHAP}, NODES[1]),
        ({"initiators": [*NODES, "iqn.1991-05.com.microsoft:*.sql"]}, "validate-3.sql"),
        ({"initiators": ["127.0.0.0/8"]}, "iqn."),
        ({"initiators": [OWN_CHAP]}, NODES[0]),
    ],
)
async def test_a_config_is_validated_without_further_options(tmp_path, target, name):
    for file in ("one", "two"):
        (tmp_path / file).write_text(f"{file}-secret-16-b")
    async with serving(config_of(tmp_path, targets={TARGET: target}), tmp_path) as live:
        live.allowed_error = ""
        done = await succeeds("validate", tmp_path / "config.toml", "--json", "--challenge-wait", 0)
    assert json.loads(done.stdout)["conclusion"] == "ready"
    assert name in done.stderr
    assert "-secret-" not in done.output


async def test_error_explains_why_validation_cannot_run(tmp_path):
    file, other = tmp_path / "config.toml", "iqn.2026-11.example.test:off"
    targets = {TARGET: {"initiators": ["192.0.2.0/24"]}, other: {"enabled": False}}
    config = config_of(tmp_path, targets=targets)
    assert "choose one with --target" in await fails("validate", file, status=2)
    assert "is disabled" in await fails("validate", file, "--target", "off", status=2)
    command = ("validate", file, "--target", "disks")
    assert "is not running" in await fails(*command, status=2)
    async with serving(config, tmp_path):
        chap = tmp_path / "chap"
        chap.write_text('name = "nodes"\nsecret = "0123456789abcdef"\n')
        chap.chmod(0o600)
        assert f"allow {file} me@localhost" in await fails(*command, "--chap-file", chap, status=2)
        assert "does not allow" in await fails(*command, "--initiator-name", NODES[0], status=2)


@pytest.mark.slow
async def test_a_target_for_other_addresses_gets_temporary_access(tmp_path, monkeypatch):
    first_checks = partial(validate, checks=CHECKS[:3])  # which include the logins
    monkeypatch.setattr(RUN_CHECKS, first_checks)
    config = config_of(tmp_path, targets={TARGET: {"initiators": ["192.0.2.0/24"]}})
    command = ("validate", tmp_path / "config.toml", "--allow-writes")
    async with serving(config, tmp_path) as live:
        with holding(config.server.state_dir / "validate.lock"):
            assert "another validation" in await fails(*command, status=1)
        assert "were not tested" in (await succeeds(*command)).stdout.splitlines()[-1]
        assert live.events("login")
        assert live.app.running.luns_for(TARGET, node_names(3)[0], Source("127.0.0.1")) is None


REMOTE = {"initiators": ["192.0.2.0/24"]}
MISSING = {"chap": {"user": "nodes", "secret_file": "missing"}}


@pytest.mark.slow
async def test_verdict_has_the_caveats_in_json_and_html(tmp_path, monkeypatch):
    monkeypatch.setattr(RUN_CHECKS, partial(validate, checks=CHECKS[:3]))
    disks = {name: {"path": "ram:", "size": "1MiB"} for name in "ab"}
    rules = [
        {"address": "192.0.2.1", "luns": {0: "a"}, **MISSING},
        {"address": "192.0.2.2", "luns": {0: "b"}},
    ]
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": rules}})
    async with serving(config, tmp_path) as live:
        live.allowed_error = ""
        page = tmp_path / "report.html"
        done = await succeeds("validate", tmp_path / "config.toml", "--json", "--html", page)
    report = json.loads(done.stdout)
    for fact in ("were not tested", "secret file", "LUN maps"):
        for text in (report["headline"], str(report["caveats"]), page.read_text()):
            assert fact in text


async def test_validation_fails_if_the_server_lacks_every_secret(tmp_path):
    async with serving(config_of(tmp_path, targets={TARGET: REMOTE | MISSING}), tmp_path) as live:
        live.allowed_error = ""
        (tmp_path / "missing").write_text("not-reloaded-yet")
        assert "every login" in await fails("validate", tmp_path / "config.toml", status=2)
        assert live.app.running.validator_access is None


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(
    ("targets", "is_kept"),
    [
        ({TARGET: {"initiators": NODES, "alias": "lab"}}, True),
        ({TARGET: REMOTE | {"enabled": False}}, False),
        ({TARGET: {"initiators": [{"address": "192.0.2.0/24", "luns": {}}]}}, False),
        ({f"{TARGET}2": REMOTE}, False),
    ],
)
async def test_reload_keeps_temporary_access_to_an_unchanged_target(
    tmp_path, monkeypatch, targets, is_kept
):
    async def reload_and_validate(options, on_progress):
        config_of(tmp_path, targets=targets)
        assert ask(tmp_path / "state", "reload")["applied"]
        return await validate(options, checks=CHECKS[:3])

    monkeypatch.setattr(RUN_CHECKS, reload_and_validate)
    async with serving(config_of(tmp_path, targets={TARGET: REMOTE}), tmp_path):
        done = await command("validate", tmp_path / "config.toml", "--json")
    report = json.loads(done.stdout)
    outcome = done.exit_code, report["conclusion"], report["config_changed"]
    assert outcome == ((0, "ready", False) if is_kept else (1, "unproven", True))


async def test_reload_removes_the_access_of_a_killed_validator(tmp_path):
    async with serving(config_of(tmp_path, targets={TARGET: REMOTE}), tmp_path) as live:
        rule = {"target": TARGET, "host": "127.0.0.1", "names": NODES}
        await asyncio.to_thread(ask, tmp_path / "state", "allow_validator", **rule)
        await succeeds("reload", tmp_path / "config.toml")
        assert live.app.running.luns_for(TARGET, NODES[0], Source("127.0.0.1")) is None


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("option", ["--allow-writes", "--idle"])
async def test_temporary_access_never_risks_a_disk_if_the_lun_maps_differ(tmp_path, option):
    disks = {name: {"path": "ram:", "size": "1MiB"} for name in ("shared", "boot")}
    rules = [{"address": "192.0.2.1", "luns": {0: "boot"}}, "192.0.2.2"]
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": rules}})
    async with serving(config, tmp_path):
        assert "LUN maps" in await fails("validate", tmp_path / "config.toml", option, status=2)


def test_every_local_address_is_tried(tmp_path, monkeypatch):
    interfaces = [ip_interface("192.0.2.1/24"), ip_interface("198.51.100.1/24")]
    status = {"server": {"portals": ["0.0.0.0:3260"]}}
    monkeypatch.setattr(local_addresses, "_interfaces", lambda: interfaces)
    monkeypatch.setattr(own_target, "address", lambda wildcard: "192.0.2.1")
    monkeypatch.setattr(own_target, "is_usable", lambda host: True)
    monkeypatch.setattr(own_target, "source_address_for", lambda portal: portal.host)
    monkeypatch.setattr(own_target, "current_status", lambda config: status)
    config_of(tmp_path, targets={TARGET: {"initiators": ["198.51.100.0/24"]}})
    access = own_target.find_access(tmp_path / "config.toml", None, NODES, may_rename=True)
    assert access.url.portal.host == "198.51.100.1"


@pytest.mark.parametrize(
    ("rule", "fault", "lun", "expected"),
    [
        ({}, {"disk": "slow"}, None, []),
        ({}, {"initiator": NODES[1]}, 0, []),
        ({}, {}, 0, ['injected fault 1 applies to disk "fast"']),
        ({}, {"disk": "fast"}, 1, ['a rate limit applies to disk "slow"']),
        ({"max_iops": 9}, {"disk": "slow"}, None, ['a rate limit applies to disk "fast"']),
    ],
)
async def test_bench_warns_of_faults_and_limits_on_its_disk(
    tmp_path, monkeypatch, rule, fault, lun, expected
):
    monkeypatch.setattr("pyiscsi_target.cli.bench.probe", Mock(side_effect=NotMeasured("stop")))
    ram = {"path": "ram:", "size": "1 MiB"}
    disks = {"fast": ram, "slow": {**ram, "max_throughput": "1 MiB/s"}}
    rule = {"name": NODES[0], **rule}
    targets = {TARGET: {"luns": {"0": "fast", "1": "slow"}, "initiators": [rule]}}
    async with serving(config_of(tmp_path, disks=disks, targets=targets), tmp_path) as live:
        live.app.faults.add({"latency": "1ms", **fault})
        options = () if lun is None else ("--lun", lun)
        output = await fails("bench", tmp_path / "config.toml", *options, status=1)
    assert re.findall(r": ([^:]*), which distorts", output) == expected
