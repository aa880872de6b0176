"""A new differencing disk whose parent is a writable disk."""

import pytest

from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.live import MIB, config_of, serving

DISKS = {"base": {"path": "base.vhdx", "size": 8 * MIB}}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_closed", [False, True])
async def test_parent_becomes_read_only_unless_it_is_mapped(tmp_path, is_closed):
    file, child = tmp_path / "config.toml", tmp_path / "child.vhdx"
    disks = {"base": {**DISKS["base"], "close_when_unmapped": is_closed}}
    attach = ["disk", "attach", child, "--create", "--parent", tmp_path / "base.vhdx"]
    attach += ["--config", file]
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        assert "Remove-IscsiVirtualDiskTargetMapping" in await fails(*attach, status=1)
        await succeeds("disk", "unmap", "base", "--config", file)

        assert "read-only" in (await succeeds(*attach, "--dry-run")).output
        await fails(*attach, "--name", "base", status=2)
        assert not load_config(file).disks["base"].read_only
        assert not child.exists()

        assert 'Disk "base" is now read-only' in (await succeeds(*attach)).output
        assert live.app.running.config.disks["base"].read_only
        assert live.app.running.units["child"].store.is_ready
