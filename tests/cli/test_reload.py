"""`pyiscsi-target reload`."""

import asyncio
import re

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET


async def run(directory, *options):
    arguments = ["reload", str(directory / "config.toml"), *options]
    return await asyncio.to_thread(CliRunner().invoke, main, arguments)


@pytest.mark.slow
async def test_a_changed_config_is_applied(tmp_path):
    disks = {name: {"path": f"{name}.img", "size": 64 * MIB} for name in ("disk", "new")}
    async with serving(config_of(tmp_path), tmp_path) as live:
        assert (await run(tmp_path)).output == "nothing has changed\n"
        config_of(tmp_path, disks=disks, targets={TARGET: {"luns": {0: "new"}}})
        planned = await run(tmp_path, "--dry-run")
        assert planned.exit_code == 0
        assert re.search("disk new +will be added", planned.stdout)
        assert list(live.app._units) == ["disk"]
        done = await run(tmp_path)
        assert done.exit_code == 0
        assert re.search("disk new +added.*\napplied\n$", done.stdout, re.DOTALL)
        assert list(live.app._units) == ["disk", "new"]


@pytest.mark.slow
async def test_dry_run_reports_what_would_fail(tmp_path):
    disks = {"disk": {"path": "disk.img"}, "new": {"path": "missing.img"}}
    async with serving(config_of(tmp_path), tmp_path):
        config_of(tmp_path, disks=disks)
        planned = await run(tmp_path, "--dry-run")
        assert planned.exit_code == 1
        assert re.search("disk new +will be added", planned.stdout)
        assert f"disks.new: {tmp_path}/missing.img: no such file" in planned.stderr


@pytest.mark.slow
async def test_removing_a_disk_in_use_needs_force(tmp_path):
    disks = {"other": {"path": "other.img", "size": MIB}}
    async with serving(config_of(tmp_path), tmp_path) as live:
        await live.log_in()
        config_of(tmp_path, disks=disks, targets={TARGET: {"luns": {1: "other"}}})
        refused = await run(tmp_path)
        assert refused.exit_code == 1
        assert re.search("disk disk +will be removed", refused.stdout)
        assert f"disks.disk: would be removed, but is in use by {INITIATOR}" in refused.stderr
        assert "not applied" in refused.stderr
        assert (await run(tmp_path, "--force")).exit_code == 0


@pytest.mark.slow
async def test_invalid_config_is_not_applied(tmp_path):
    config = config_of(tmp_path)
    async with serving(config, tmp_path) as live:
        path = tmp_path / "config.toml"
        path.write_text(path.read_text().replace("[server]", '[server]\nmemory_limit = "1 GiB"'))
        refused = await run(tmp_path)
        assert refused.exit_code == 2
        assert f"{path}:2: server.memory_limit: cannot change while" in refused.stderr
        path.write_text("[server]\nportal = 3\n")
        refused = await run(tmp_path)
        assert refused.exit_code == 2
        assert f"{path}:2: server.portal: " in refused.stderr
        assert live.app.running.config is config


async def test_reload_fails_for_another_config_and_without_a_server(tmp_path):
    async with serving(config_of(tmp_path), tmp_path):
        (tmp_path / "copy").mkdir()
        config_of(tmp_path / "copy", server={"state_dir": tmp_path / "state"})
        refused = await run(tmp_path / "copy")
        assert refused.exit_code == 1
        assert "the server was started with" in refused.stderr
    refused = await run(tmp_path)
    assert refused.exit_code == 1
    assert "no server is running" in refused.stderr
