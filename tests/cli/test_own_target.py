"""`validate CONFIG` finds the URL, the initiator names and the CHAP secrets."""

import json

import pytest

from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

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
        assert f"allow {file} 127.0.0.1" in await fails(*command, status=2)
        assert "does not allow" in await fails(*command, "--initiator-name", NODES[0], status=2)
