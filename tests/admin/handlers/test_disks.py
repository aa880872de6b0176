"""Disk requests to a server with sessions. See tests/cli/test_reservations.py for reservations."""

import asyncio
from typing import Any

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.client.cdbs import read_16, write_16
from tests.support.servers.live import MIB, config_of, serving

SIZE = MIB
READ_CAPACITY_10 = bytes.fromhex("25000000000000000000")
DISKS: dict[str, dict[str, Any]] = {
    "disk": {"path": "disk.img", "size": SIZE},
    "fixed": {"path": "fixed.img", "size": SIZE, "read_only": True},
}


async def request(live, name, **arguments):
    return await asyncio.to_thread(ask, live.app.running.config.server.state_dir, name, **arguments)


@pytest.mark.slow
async def test_disk_expands_while_sessions_are_connected(tmp_path):
    disks = {"disk": DISKS["disk"]}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        one, two = await live.log_in(), await live.log_in(isid=bytes.fromhex("400001370001"))
        answer = await request(live, "resize", disk="disk", size_bytes=2 * SIZE)
        assert answer == {"disk": "disk", "before_bytes": SIZE, "size_bytes": 2 * SIZE}
        for peer in (one, two):
            assert (await peer.command(bytes(6))).asc == (0x2A, 0x09)
            done = await peer.command(READ_CAPACITY_10, read_bytes=8)
            assert int.from_bytes(done.data[:4]) == 2 * SIZE // 512 - 1
        last = 2 * SIZE // 512 - 1
        assert not (await one.command(write_16(last, 1), data=b"z" * 512)).status
        assert (await two.command(read_16(last, 1), read_bytes=512)).data == b"z" * 512
    assert (tmp_path / "disk.img").stat().st_size == 2 * SIZE


@pytest.mark.slow
async def test_a_disk_shrinks_if_its_end_is_empty(tmp_path):
    disks = {"disk": DISKS["disk"]}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        middle = SIZE // 2 // 512
        assert not (await peer.command(write_16(middle, 1), data=b"z" * 512)).status
        with pytest.raises(
            ControlError, match=r"cannot be resized: .*disk.img: holds data at byte"
        ):
            await request(live, "resize", disk="disk", size_bytes=SIZE // 2)
        assert not (await peer.command(read_16(middle, 1), read_bytes=512)).status
        await request(live, "resize", disk="disk", size_bytes=3 * SIZE // 4)
        await peer.ready()
        gone = 3 * SIZE // 4 // 512
        assert (await peer.command(read_16(gone, 1), read_bytes=512)).asc == (0x21, 0x00)


@pytest.mark.slow
async def test_invalid_resize_is_rejected(tmp_path):
    (tmp_path / "fixed.img").write_bytes(bytes(SIZE))
    refused: list[tuple[dict[str, Any], str]] = [
        ({"disk": "dusk", "size_bytes": SIZE}, 'no disk "dusk"; the server has: disk, fixed'),
        ({"size_bytes": SIZE}, "disk: is required"),
        ({"disk": "disk"}, "size_bytes: is required"),
        ({"disk": "disk", "size_bytes": SIZE + 1}, "multiple of 512"),
        ({"disk": "disk", "size_bytes": 0}, "multiple of 512"),
        ({"disk": "disk", "size_bytes": 512 << 70}, "must be at most"),
        ({"disk": "disk", "size_bytes": "1G"}, "size_bytes: must be an integer"),
        ({"disk": "fixed", "size_bytes": 2 * SIZE}, '"fixed" is read-only'),
    ]
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        for arguments, message in refused:
            with pytest.raises(ControlError, match=message):
                await request(live, "resize", **arguments)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("file", "size_bytes", "reason"),
    [
        ("a.img", MIB, "data at byte"),
        ("a.vhd", MIB, "data at byte"),
        ("a.vhdx", MIB, "data at byte"),
        ("a.vhd", 4 << 40, r"a\.vhd: "),
        ("a.vhdx", 65 << 40, "64 TiB"),
    ],
)
async def test_a_dry_run_rejects_what_resize_rejects(tmp_path, file, size_bytes, reason):
    disks = {"disk": {"path": file, "size": 4 * MIB}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        assert not (await peer.command(write_16(2 * MIB // 512, 1), data=b"z" * 512)).status
        await request(live, "resize", disk="disk", size_bytes=3 * MIB, dry_run=True)
        messages = set()
        for dry_run in (True, False):
            with pytest.raises(ControlError, match=reason) as rejected:
                await request(live, "resize", disk="disk", size_bytes=size_bytes, dry_run=dry_run)
            messages.add(str(rejected.value))
        assert len(messages) == 1
