"""The way out when the config shares a full file system with the disks."""

import asyncio

import pytest

from pyiscsi_target.util.spare_space import SPARE_BYTES
from tests.support.frontends.commands import succeeds
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import fill_up, small_file_system


@pytest.mark.slow
async def test_disks_can_be_removed_although_all_freed_space_is_taken_again(tmp_path):
    disks = {name: {"path": f"{name}.vhdx", "size": 8 * MIB} for name in ("data", "logs")}
    with small_file_system(tmp_path) as drive, serving(Setup(disks), drive):
        spare = drive / "state/spare-space"
        while not spare.exists() or spare.stat().st_size < SPARE_BYTES:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        commands = ("detach data", "detach logs", "delete-image data --confirm data")
        directories = [drive / str(number) for number in range(len(commands))]
        for directory in directories:
            directory.mkdir()
        for directory, command in zip(directories, commands, strict=True):
            fill_up(directory)
            await succeeds("disk", *command.split(), "--config", drive / "config.toml")
        assert not (drive / "data.vhdx").exists()
