"""Warnings about the files that a config names."""

import asyncio

from pyiscsi_target.admin.hosting.file_advice import space_limit_warnings
from pyiscsi_target.storage.open import open_image
from tests.support.frontends.disk_commands import done
from tests.support.servers.live import config_of


def test_child_that_is_longer_than_its_disk_may_still_need_room(tmp_path):
    done("create", tmp_path / "parent.vhdx", "--size", "4MiB")
    done("create", tmp_path / "child.vhdx", "--parent", tmp_path / "parent.vhdx")

    async def write():
        async with open_image(tmp_path / "child.vhdx", read_only=False) as child:
            await child.write(0, [bytes([1]) * 4096], durable=True)

    asyncio.run(write())
    config = config_of(tmp_path, disks={"data": {"path": "child.vhdx", "space_limit": 100}})
    assert len([*space_limit_warnings(config, tmp_path)]) == 1
