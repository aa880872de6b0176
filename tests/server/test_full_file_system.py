"""A write that fails for lack of space is not a failed sync."""

import asyncio
import os
from contextlib import suppress

import pytest

from pyiscsi_target.client import CommandFailed, Portal, Session
from pyiscsi_target.storage.file.engine import blocking
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.small_file_system import fill_up, small_file_system

BLOCK = 512


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("blocks", [7, 8], ids=["unaligned", "aligned"])
async def test_flushes_succeed_after_space_was_freed_during_fua_writes(
    tmp_path, io_engine, monkeypatch, blocks
):
    """A file is deleted right after a write has failed, before the server can repeat that write."""
    data, storage_error = os.urandom(blocks * BLOCK), blocking.storage_error
    with small_file_system(tmp_path) as mounted:

        def free_space(*arguments):
            (mounted / "filler").unlink(missing_ok=True)
            descriptor = os.open(mounted, os.O_RDONLY)
            os.fsync(descriptor)  # ext4 reuses the space after a commit
            os.close(descriptor)
            return storage_error(*arguments)

        disks = {"disk": {"path": str(mounted / "disk.img"), "size": 16 * MIB, "space_warning": 0}}
        async with (
            serving(config_of(tmp_path, disks=disks), tmp_path) as live,
            Session.connect(Portal(*live.address()), TARGET) as session,
        ):
            await session.ready(0)
            await live.record_writers()
            for lba in range(0, 4096, 256):  # so much dirty data that each write syncs on its own
                await session.write(0, lba, bytes(256 * BLOCK))
            await asyncio.to_thread(fill_up, mounted)
            monkeypatch.setattr(blocking, "storage_error", free_space)
            for lba in range(8192, 32768, 8):
                if not (mounted / "filler").exists():
                    break
                with suppress(CommandFailed):
                    await session.write(0, lba, data, fua=True)
            assert not (mounted / "filler").exists()
            await session.write(0, lba, data, fua=True)
            await session.flush(0)
            assert await session.read(0, lba, blocks) == data
