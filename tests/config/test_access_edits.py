"""A command that revokes access does not wait for other edits of the config."""

import asyncio

import pytest

from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, command, result_of
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

OTHER = f"{INITIATOR}2"
DISK = {"path": "data.img", "size": MIB}
LAB = {"disks": {"data": DISK}, "targets": {TARGET: {"initiators": [INITIATOR, OTHER]}}}
REFUSED_EDITS = {
    "changed disk": {"disks": {"data": DISK | {"read_only": True}}},
    "missing image": {"disks": {"data": DISK, "new": {"path": "typo.img"}}},
    "removed disk": {"disks": {"new": {"path": "ram:", "size": MIB}}},
    "restart": {"server": {"web": "127.0.0.1:1"}},
}


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("edit", REFUSED_EDITS)
async def test_deny_leaves_a_refused_edit_pending(tmp_path, edit):
    file = tmp_path / "config.toml"
    async with serving(config_of(tmp_path, **LAB), tmp_path) as live:
        live.allowed_error = "reload_failed"
        await live.log_in()
        disks = live.app.running.config.disks
        config_of(tmp_path, **LAB | REFUSED_EDITS[edit])
        assert not (await result_of(file, "allow", f"{INITIATOR}3"))["ok"]
        await change(file, "deny", OTHER, "--dry-run")
        assert "pending" in str((await change(file, "deny", OTHER))["warnings"])
        for config in (live.app.running.config, await asyncio.to_thread(load_config, file)):
            assert [rule.name for rule in config.targets[TARGET].initiators] == [INITIATOR]
        assert live.app.running.config.disks == disks
        assert (await result_of(file, "target", "list"))["pending"]
        assert (await command("reload", file)).exit_code
