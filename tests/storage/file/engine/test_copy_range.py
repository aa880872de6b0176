"""Copies between open files, within the kernel."""

import asyncio
import os
from threading import Event

from pyiscsi_target.storage.base import Capabilities
from pyiscsi_target.storage.file.engine import FileIo, blocking, copy_range
from pyiscsi_target.storage.raw import RawStore
from tests.support.system.capabilities import COPY_FILE_RANGE, needs
from tests.support.system.os_calls import replace_call
from tests.support.system.small_file_system import small_file_system

LENGTH = 1 << 16


def new_disk(path):
    path.write_bytes(bytes(LENGTH))
    return RawStore(FileIo(os.open(path, os.O_RDWR), path.name), LENGTH, Capabilities())


@needs(COPY_FILE_RANGE)
async def test_no_write_on_the_event_loop_waits_for_a_copy(tmp_path, monkeypatch):
    """The kernel locks both files, perhaps until all data of the source is on the medium."""
    begun, may_end = asyncio.Event(), Event()
    loop = asyncio.get_running_loop()

    def slowly(*arguments):
        loop.call_soon_threadsafe(begun.set)
        may_end.wait()
        return copy_range.copy_range(*arguments)

    monkeypatch.setattr(blocking, "copy_range", slowly)
    async with new_disk(tmp_path / "one") as one, new_disk(tmp_path / "two") as two:
        assert one.write_now(0, [b"data" * 1024])
        copying = asyncio.create_task(one.copy_to(0, LENGTH, two, 0, thin=True))
        await begun.wait()
        for disk in (one, two):
            assert not disk.write_now(LENGTH // 2, [b"x"])
            await disk.write(LENGTH // 2, [b"x"])
        may_end.set()
        assert await copying == LENGTH
        for disk in (one, two):
            assert disk.write_now(LENGTH // 2, [b"x"])


async def test_copy_is_declined_without_copy_file_range(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_range, "IS_POSSIBLE", False)
    async with new_disk(tmp_path / "one") as one, new_disk(tmp_path / "two") as two:
        assert await one.copy_to(0, LENGTH, two, 0, thin=True) == 0


async def test_copy_across_file_systems_is_declined(tmp_path, monkeypatch):
    """The other one may hang, and must not block this disk. Linux 5.3 to 5.18 would copy it."""
    replace_call(monkeypatch, "copy_file_range", lambda source, target, length, *places: length)
    with small_file_system(tmp_path) as mounted:
        async with new_disk(mounted / "one") as one, new_disk(tmp_path / "two") as two:
            assert await one.copy_to(0, LENGTH, two, 0, thin=True) == 0
