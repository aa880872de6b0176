"""Images on mergerfs, which ignores RWF_DSYNC and the sync of a directory."""

import asyncio

import pytest

from pyiscsi_target.client import Portal, Session
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.open import open_image
from tests.support.frontends.commands import change
from tests.support.servers.server import TARGET, Setup, serving, wait_for_host_record
from tests.support.storage.images import MIB
from tests.support.system.mergerfs import mergerfs
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

BLOCK = 512
FIRST_LBA = MIB // BLOCK
NAMED_INODES = ("use_ino", "inodecalc=path-hash", "cache.attr=0", "cache.entry=0")
DATA = b"".join(bytes([number]) * BLOCK for number in range(1, 101))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk.img", "disk.vhdx", "disk.vhd"])
async def test_fua_writes_after_cached_writes_survive_a_power_cut(tmp_path, name):
    with small_file_system(tmp_path) as drive:
        with (
            mergerfs(drive, tmp_path / "pool") as pool,
            serving(Setup({"disk": {"path": pool / name, "size": 8 * MIB}}), tmp_path) as server,
        ):
            async with Session.connect(Portal(*server.address), TARGET) as session:
                await session.ready(0)
                await session.write(0, FIRST_LBA, b"o" * len(DATA), fua=True)  # allocates them
                await session.write(0, 0, b"c" * BLOCK)
                await asyncio.to_thread(wait_for_host_record, tmp_path / "state")
                await session.write(0, 0, b"c" * MIB)
                for at in range(0, len(DATA), BLOCK):
                    await session.write(0, FIRST_LBA + at // BLOCK, DATA[at : at + BLOCK], fua=True)
            cut_power(drive)
            server.process.kill()
        remount(drive)
        async with open_image(drive / name, read_only=False) as disk:
            await disk.read(FIRST_LBA * BLOCK, found := memoryview(bytearray(len(DATA))))
        assert found == DATA


def test_the_name_of_a_new_image_survives_a_power_cut(tmp_path):
    with small_file_system(tmp_path) as drive:
        with mergerfs(drive, tmp_path / "pool") as pool:
            image = pool / "disk.img"
            create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, MIB))
            cut_power(drive)
        remount(drive)
        assert (drive / image.name).stat().st_size == MIB


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("name", ["disk.vhd", "disk.vhdx"])
async def test_deleted_snapshot_changes_no_data_if_inode_numbers_follow_names(tmp_path, name):
    branch, config = tmp_path / "branch", tmp_path / "config.toml"
    branch.mkdir()
    with (
        mergerfs(branch, tmp_path / "pool", *NAMED_INODES) as pool,
        serving(Setup({"disk": {"path": pool / name, "size": 8 * MIB}}), tmp_path) as server,
    ):
        async with Session.connect(Portal(*server.address), TARGET) as session:
            await session.ready(0)
            await change(config, "disk", "snapshot", "base", "disk")
            await session.write(0, FIRST_LBA, DATA)
            await change(config, "disk", "snapshot", "one", "disk")
            # The merged file will have the child's footer and length, but another order of blocks.
            await session.write(0, 5 * FIRST_LBA, DATA[::-1])
            await session.write(0, FIRST_LBA, b"n" * BLOCK)
            before = await session.read(0, 0, 8 * FIRST_LBA)
            await change(config, "disk", "delete-snapshot", "one", "disk")
            is_unchanged = await session.read(0, 0, 8 * FIRST_LBA) == before
    assert is_unchanged
