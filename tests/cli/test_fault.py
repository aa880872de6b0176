"""`pyiscsi-target fault`."""

import asyncio
import json

from click.testing import CliRunner

from pyiscsi_target.cli import main
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving


async def fault(directory, command, *options):
    arguments = ["fault", command, str(directory / "config.toml"), *options]
    return await asyncio.to_thread(CliRunner().invoke, main, arguments)


async def test_dropped_initiator_can_reconnect(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        assert (await fault(tmp_path, "drop", "--initiator", "iqn.x")).stdout[-3:] == " 0\n"
        assert "not known" in (await fault(tmp_path, "drop", "--initiator", "127.0.0.1")).stderr
        assert (await fault(tmp_path, "drop", "--initiator", INITIATOR)).stdout[-3:] == " 1\n"
        await peer.wait_closed()
        await live.log_in()
        corrupted = await fault(tmp_path, "corrupt", "--initiator", INITIATOR)
        assert corrupted.stdout == "Connections that will receive a bad data digest: 0\n"
        assert (await fault(tmp_path, "drop")).stdout == "Sessions dropped: 1\n"


async def test_faults_are_added_listed_and_cleared(tmp_path):
    async with serving(config_of(tmp_path), tmp_path):
        options = ("--disk", "disk", "--latency", "200ms", "--for", "30s")
        assert "Injected fault 1" in (await fault(tmp_path, "add", *options)).stdout
        await fault(tmp_path, "add", "--stall", "--every", "2", "--times", "3")
        listed = (await fault(tmp_path, "list")).stdout
        assert "1      latency=200ms disk=disk for=30s  0" in listed
        assert "2      stall every=2 times=3" in listed
        config = str(tmp_path / "config.toml")
        status = await asyncio.to_thread(CliRunner().invoke, main, ["status", config])
        assert "latency=200ms disk=disk for=30s\n" in status.stdout
        values = json.loads((await fault(tmp_path, "list", "--json")).stdout)
        assert values[1] == {"fault": 2, "commands": 0, "stall": True, "every": 2, "times": 3}
        assert (await fault(tmp_path, "clear", "1")).stdout == "Cleared faults: 1\n"
        missing = await fault(tmp_path, "clear", "1")
        assert (missing.exit_code, missing.stderr) == (1, "there is no fault 1\n")
        assert (await fault(tmp_path, "clear")).stdout == "Cleared faults: 2\n"
        assert (await fault(tmp_path, "list")).stdout == "There are no injected faults.\n"
        refused = await fault(tmp_path, "add")
        assert (refused.exit_code, refused.stdout) == (1, "")


async def test_initiator_can_be_frozen_only_once(tmp_path):
    async with serving(config_of(tmp_path), tmp_path):
        options = ("--initiator", INITIATOR, "--for", "30s")
        assert "Injected fault 1" in (await fault(tmp_path, "freeze", *options)).stdout
        assert f"freeze initiator={INITIATOR} for=30s" in (await fault(tmp_path, "list")).stdout
        again = await fault(tmp_path, "freeze", *options)
        assert again.stderr == "fault 1 already freezes this initiator\n"
        assert (await fault(tmp_path, "clear")).stdout == "Cleared faults: 1\n"
