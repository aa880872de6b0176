"""Data that looks like another image format does not change what commands do with a disk."""

import pytest

from pyiscsi_target.client.cdbs import write_16
from tests.support.frontends.commands import change, fails, succeeds
from tests.support.servers.live import MIB, config_of, serving

CASES = {
    "qcow2 in raw": ("data.img", 0, b"QFI\xfb"),
    "VHDX in fixed VHD": ("data.vhd", 0, b"vhdxfile"),
    "4Kn GPT in raw": ("data.img", 8, b"EFI PART"),
    "VHD footer in raw": ("data.img", MIB // 512 - 1, b"conectix"),
    "gzip in raw": ("data.img", 0, b"\x1f\x8b\x08"),
}


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize("case", CASES)
async def test_disk_can_be_copied_attached_again_and_inspected(tmp_path, case):
    file_name, lba, magic = CASES[case]
    file = tmp_path / "config.toml"
    image = tmp_path / file_name
    sector = magic.ljust(512, b"\0")
    disks = {"data": {"path": file_name, "size": MIB, "kind": "fixed"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        await peer.command(write_16(lba, 1), data=sector)
        await change(file, "disk", "clone", "data", "copy")
        await change(file, "backup", tmp_path / "backups")
        await change(file, "backups", "restore", tmp_path / "backups", "data", "--as-copy")
        for options in ([], ["--name", "other"]):
            await change(file, "disk", "detach", "data", "--force")
            await change(file, "disk", "attach", image, *options)
        assert len(live.app._units) == 3
        for unit in live.app._units.values():
            found = bytearray(512)
            await unit.store.read(lba * 512, memoryview(found))
            assert (found, unit.settings.block_size) == (sector, 512)
    await change(file, "disk", "clone", "other", "offline")
    await succeeds("check", file)
    for disk in ("other", "offline", image):
        for command in ("info", "check", "repair"):
            await succeeds("disk", command, file, disk)
    await succeeds("disk", "convert", file, "other", tmp_path / "converted.vhdx")


async def test_image_that_was_overwritten_after_its_detachment_is_probed(tmp_path):
    file = tmp_path / "config.toml"
    image = tmp_path / "disk.img"
    async with serving(config_of(tmp_path), tmp_path):
        await change(file, "disk", "detach", "disk")
        image.write_bytes(b"QFI\xfb".ljust(MIB, b"\0"))
        assert "qcow2" in await fails("disk", "attach", file, image, status=1)
