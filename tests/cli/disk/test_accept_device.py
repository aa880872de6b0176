"""`disk accept-device`: accepting a block device that was replaced deliberately."""

import asyncio

import pytest

from tests.support.frontends.disk_commands import done, refused
from tests.support.servers.live import config_of, serving
from tests.support.system.fake_devices import FakeDevices

ACCEPTED = 'Accepted naa.5b as the device of disk "disk".\n'


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("runs", [False, True])
async def test_replaced_device_is_accepted_with_and_without_a_server(tmp_path, monkeypatch, runs):
    devices, disk = FakeDevices(tmp_path, monkeypatch), tmp_path / "disk"
    config = config_of(tmp_path, disks={"disk": {"path": "disk"}})
    command = ("accept-device", "disk", "--config", tmp_path / "config.toml")
    devices.plug(disk, devices.add("sda", device__wwid="naa.5a"))
    async with serving(config, tmp_path):
        pass
    devices.plug(disk, devices.add("sdb", device__wwid="naa.5b"))
    assert "device: naa.5b" in await asyncio.to_thread(done, *command, "--dry-run")
    if not runs:
        assert await asyncio.to_thread(done, *command) == ACCEPTED
    async with serving(config, tmp_path) as live:
        live.allowed_error = "disk_not_ready"
        served = live.app._disks.by_name["disk"]
        if runs:
            assert "naa.5b instead of naa.5a" in (served.why_not_ready or "")
            assert await asyncio.to_thread(done, *command) == ACCEPTED
        assert served.why_not_ready is None


def test_disk_that_is_not_a_block_device_is_rejected(tmp_path):
    config_of(tmp_path, disks={"a": {"path": "a.img", "size": 1 << 20}, "b": {"path": "b.img"}})
    file = tmp_path / "config.toml"
    (tmp_path / "b.img").write_bytes(bytes(1 << 20))
    assert "is not a block device" in refused("accept-device", "b", "--config", file)
    assert "no such file" in refused("accept-device", "a", "--config", file)
    assert "no such disk" in refused("accept-device", "c", "--config", file, status=2)
