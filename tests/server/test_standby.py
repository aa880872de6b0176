"""Two servers with the same image: the second waits until the first has stopped."""

import asyncio
import sys

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client.cdbs import read_16, write_16
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import ROOT
from tests.support.system.process import child

SYNCHRONIZE_CACHE = bytes.fromhex("35000000000000000000")
ROUNDS = 4


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
async def test_a_standby_server_waits_during_snapshots(tmp_path, suffix):
    config = config_of(tmp_path, disks={"data": {"path": f"data{suffix}", "size": 8 * MIB}})

    async def request(name, **more):
        await asyncio.to_thread(
            ask, config.server.state_dir, name, disks=["data"], snapshot="one", **more
        )

    standby = (
        sys.executable,
        "-m",
        "tests.support.servers.standby",
        str(tmp_path / f"data{suffix}"),
    )
    async with serving(config, tmp_path) as live:
        peer = await live.log_in()
        with child(standby, env={"PYTHONPATH": str(ROOT)}) as other:
            await asyncio.to_thread(other.wait_for_line, "waiting")
            for number in range(ROUNDS):
                kept, lost = (f"{what} {number}".encode() for what in ("kept", "lost"))
                assert not (await peer.command(write_16(0, 1), data=kept.ljust(512, b"\0"))).status
                await request("snapshot")
                assert not (await peer.command(write_16(0, 1), data=lost.ljust(512, b"\0"))).status
                async with peer.responding():
                    await request("restore", force=True)
                await peer.ready()
                data = (await peer.command(read_16(0, 1), read_bytes=512)).data
                assert data.rstrip(b"\0") == kept
                await request("delete-snapshot")
            last = b"the last word"
            assert not (await peer.command(write_16(0, 1), data=last.ljust(512, b"\0"))).status
            assert not (await peer.command(SYNCHRONIZE_CACHE)).status
            assert other.lines == ["waiting"]
            peer.close()
            await live.drain()
            await asyncio.to_thread(other.wait_for_line, "has it: the last word")
