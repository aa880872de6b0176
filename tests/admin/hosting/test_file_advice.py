"""Warnings about the files that a config names."""

import asyncio
import errno
from pathlib import Path

from pyiscsi_target.admin.hosting.file_advice import folder_warnings, space_limit_warnings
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


def test_folder_below_a_private_directory_is_reported_as_denied(tmp_path, monkeypatch):
    folder, stat = tmp_path / "private" / "backups", Path.stat

    def denying(path, **options):
        if path == folder:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", denying)
    [(key, warning)] = folder_warnings([("backup_folder", folder)], tmp_path)
    assert key == ("server", "backup_folder")
    assert warning.startswith(f"{folder}: Permission denied")
