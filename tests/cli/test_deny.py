"""`deny` of a host that has reserved a disk."""

import asyncio
import shlex

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.cli import main
from pyiscsi_target.client.cdbs import write_16
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NODE, OTHER = (f"iqn.2026-11.lab.example:node{number}" for number in (1, 2))
CONFLICT = 0x18


def run(*words):
    return CliRunner().invoke(main, [str(word) for word in words])


async def write(peer):
    return (await peer.command(write_16(0, 1), data=bytes(512), immediate_bytes=512)).status


@pytest.mark.slow
async def test_deny_reports_reserved_disks_and_how_to_release_them(tmp_path):
    """Otherwise the writes of other hosts fail without an explanation."""
    path = tmp_path / "config.toml"
    config = config_of(tmp_path, targets={TARGET: {"initiators": [NODE, OTHER]}})
    async with serving(config, tmp_path) as live:
        node, other = [await live.log_in(initiator=name) for name in (NODE, OTHER)]
        await reserve_out(node, REGISTER, 0, 1)
        await reserve_out(node, RESERVE, 1)
        denied = await asyncio.to_thread(run, "deny", path, NODE)
        assert not denied.exit_code, denied.output
        assert await write(other) == CONFLICT
        text, next_login, _, command = denied.stderr.splitlines()
        assert NODE in next_login
        assert NODE in text
        assert 'disk "disk"' in text
        (problem,) = (await asyncio.to_thread(ask, config.server.state_dir, "status"))["problems"]
        assert (problem["kind"], problem["command"]) == ("holder_removed", command.strip())
        live.app.status.measure(0)
        (event,) = live.events("problem")
        assert command.strip() in event["hint"]
        freed = await asyncio.to_thread(run, *shlex.split(command)[1:])
        assert not freed.exit_code, freed.output
        await other.ready()
        assert not await write(other)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("holder", [NODE, OTHER])
async def test_offline_deny_warns_only_if_the_host_holds_a_reservation(tmp_path, holder):
    path = tmp_path / "config.toml"
    config = config_of(tmp_path, targets={TARGET: {"initiators": [NODE, OTHER]}})
    async with serving(config, tmp_path) as live:
        peer = await live.log_in(initiator=holder)
        await reserve_out(peer, REGISTER, 0, 1)
        await reserve_out(peer, RESERVE, 1)
    denied = run("deny", path, NODE)
    assert not denied.exit_code, denied.output
    assert ("--purge" in denied.stderr) == (holder == NODE)
