"""The drive fails at each sync of a command that changes an image, and no flushed data is lost.

Afterwards, the operator follows the manual and repeats the command, and a host writes more. The
result is read from the drive, without the page cache.
"""

import asyncio
import os
import re
import shlex
import shutil
import stat
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import count
from unittest import mock

import pytest

from pyiscsi_target.client import CommandFailed, Initiator, Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.open import open_image
from tests.support.frontends.commands import command, succeeds
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import read_image
from tests.support.system.failing_drive import FILE_SYSTEMS, failing_drive
from tests.support.system.io_engines import without_aio

ERRORS = ("disk_", "reload_unfinished", "request_failed", "restore_")
IMAGES = {
    "fixed-vhd": ("data.vhd", "fixed"),
    "vhd": ("data.vhd", "dynamic"),
    "vhdx": ("data.vhdx", "dynamic"),
    "raw": ("data.img", "dynamic"),
}
# The sync of the last command fails. A host writes before each command.
STORIES = {
    "expand": ["disk resize data 12MiB"],
    "shrink": ["disk resize data 6MiB"],
    "snapshot": ["disk snapshot one data"],
    "revert": ["disk snapshot one data", "disk restore one data --force"],
    "merge": ["disk snapshot one data", "disk resize data 12MiB", "disk delete-snapshot one data"],
    "merge-snapshots": [
        "disk snapshot one data",
        "disk snapshot two data",
        "disk delete-snapshot one data",
    ],
    "restore": ["backup backups", "backups restore backups data --force"],
}


@contextmanager
def failing_sync(drive, number, *, lasts):
    """Fail the drive during one sync of a file, or from then on. Yield the list of all syncs."""
    device, syncs = drive.mounted.stat().st_dev, []

    def counting(sync):
        def call(fd):
            status = os.fstat(fd)
            if status.st_dev != device or not stat.S_ISREG(status.st_mode):
                return sync(fd)
            syncs.append(fd)
            if len(syncs) == number:
                drive.fail()
            try:
                return sync(fd)
            finally:
                if not lasts:
                    drive.recover()

        return call

    with mock.patch.multiple(os, fsync=counting(os.fsync), fdatasync=counting(os.fdatasync)):
        try:
            yield syncs
        finally:
            drive.recover()


class Lab:
    """One disk on the drive, and a model of what it and its copies must hold."""

    def __init__(self, drive, directory, image, *, is_served):
        name, kind = IMAGES[image]
        self.drive, self.directory, self.is_served = drive, directory, is_served
        self.image = drive.mounted / directory.name / name
        self.image.parent.mkdir()
        directory.mkdir()
        config_of(directory, disks={"data": {"path": self.image, "size": 8 * MIB, "kind": kind}})
        self.content = bytearray(8 * MIB)
        self.snapshots, self.backup = {}, b""
        self._running, self._rounds = AsyncExitStack(), count(1)
        self.live = None

    async def start(self):
        if self.live is None:
            config = load_config(self.directory / "config.toml")
            self.live = await self._running.enter_async_context(serving(config, self.directory))
            self.live.allowed_error = ERRORS

    async def stop(self):
        self.live = None
        await self._running.aclose()

    async def write(self):
        """Check what a host reads, and let it write to old and new blocks, and flush."""
        await self.start()
        portal, number = Portal(*self.live.address()), next(self._rounds)
        async with Session.connect(portal, TARGET, Initiator(INITIATOR)) as host:
            await host.ready(0)
            for at in range(0, len(self.content), MIB):
                is_right = await host.read(0, at // 512, MIB // 512) == self.content[at : at + MIB]
                assert is_right, f"other data at {at}"
            data = bytes([number]) * 9 * 512
            for at in (number * 4096, number * MIB + 512):
                await host.write(0, at // 512, data)
                self.content[at : at + len(data)] = data
            await host.flush(0)
        if not self.is_served:
            await self.stop()

    async def run(self, line):
        return await command(*shlex.split(line), "--config", self.directory / "config.toml")

    def expect(self, line):
        """Change the model as the command does."""
        match line.split():
            case ["disk", "resize", _, size]:
                size_bytes = int(size.removesuffix("MiB")) * MIB
                self.content = self.content[:size_bytes].ljust(size_bytes, b"\0")
            case ["disk", "snapshot", name, _]:
                self.snapshots[name] = bytes(self.content)
            case ["disk", "restore", name, *_]:
                self.content = bytearray(self.snapshots[name])
            case ["disk", "delete-snapshot", name, _]:
                del self.snapshots[name]
            case ["backup", _]:
                self.backup = bytes(self.content)
            case ["backups", "restore", *_]:
                self.content = bytearray(self.backup)

    async def finish(self, line, *, has_failed):
        """Reopen a failed disk, repeat a failed command, and write. Return whether that worked."""
        if self.is_served:
            await self.start()
            await self.run("reload --force")
            with suppress(StorageError):  # instead of waiting for the server's next attempt
                await self.live.app._disks.by_name["data"].open_now()
        if has_failed:
            result = await self.run(line)
            if result.exit_code and not self._is_done(line):
                print(result.output)
                return False
        try:
            await self.write()
        except CommandFailed as error:
            print(error)
            return False
        return True

    def _is_done(self, line):
        """Return whether the repeated command has nothing to do, because the snapshots match."""
        return "snapshot" in line and self._snapshot_files().keys() == self.snapshots.keys()

    def _snapshot_files(self):
        files = self.image.parent.glob(f"data@*{self.image.suffix}")
        return {file.stem.removeprefix("data@"): file for file in files}

    async def verify(self):
        await self.stop()
        self.drive.remount()
        files = self._snapshot_files()
        assert files.keys() == self.snapshots.keys()
        for name, content in [*self.snapshots.items(), (None, self.content)]:
            is_right = await asyncio.to_thread(read_image, files.get(name, self.image)) == content
            assert is_right, f"other data in {name or 'the disk'}"
        shutil.rmtree(self.image.parent)
        shutil.rmtree(self.directory)


async def fail_sync(lab, story, number, *, lasts):
    """Run a story in which this sync fails, and return whether it had so many syncs."""
    *earlier, last = story
    for line in earlier:
        await lab.write()
        assert (await lab.run(line)).exit_code == 0
        lab.expect(line)
    await lab.write()
    with failing_sync(lab.drive, number, lasts=lasts) as syncs:
        result = await lab.run(last)
    print(f"sync {number}: status {result.exit_code}: {result.stderr}")
    assert isinstance(result.exception, SystemExit | None)
    lab.expect(last)
    if not await lab.finish(last, has_failed=result.exit_code != 0):
        print("mounting again")
        await lab.stop()
        lab.drive.remount()
        assert await lab.finish(last, has_failed=result.exit_code != 0)
    await lab.verify()
    return number <= len(syncs)


@pytest.mark.exhaustive(after=1)
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("image", IMAGES)
@pytest.mark.parametrize("server", ["stopped", "served"])
@pytest.mark.parametrize("fault", ["lasting", "once"])
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
async def test_no_data_is_lost_at_any_sync(
    tmp_path, monkeypatch, kind, fault, server, image, story
):
    with failing_drive(tmp_path, kind) as drive, without_aio():
        for number in count(1):
            lab = Lab(drive, tmp_path / f"lab{number}", image, is_served=server == "served")
            monkeypatch.chdir(lab.directory)
            try:
                if not await fail_sync(lab, STORIES[story], number, lasts=fault == "lasting"):
                    break
            finally:
                await lab.stop()


async def write_to(image, content, at, data):
    async with open_image(image, read_only=False) as disk:
        await disk.write(at, [data])
    content[at : at + len(data)] = data


async def prepare(directory, suffix, action):
    """Create an image that needs the action. Return the command, the image and its content."""
    image, child = directory / f"data.{suffix}", directory / f"child.{suffix}"
    content = bytearray(8 * MIB)
    await succeeds("disk", "create", image, "--size", "8MiB", "--block-size", "2MiB")
    for at in (0, 2 * MIB, 4 * MIB):
        await write_to(image, content, at, b"p" * 8192)
    if action == "compact":
        await write_to(image, content, 0, bytes(8192))
        return ["disk", "compact", image], image, content
    await succeeds("disk", "create", child, "--parent", image)
    for at in (4096, 6 * MIB + 512):
        await write_to(child, content, at, b"c" * 8192)
    return ["disk", "merge", child], image, content


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("action", ["compact", "merge"])
@pytest.mark.parametrize("suffix", ["vhd", "vhdx"])
@pytest.mark.parametrize("kind", FILE_SYSTEMS)
async def test_image_file_loses_no_data_at_any_sync(tmp_path, kind, suffix, action):
    with failing_drive(tmp_path, kind) as drive, without_aio():
        for number in count(1):
            (directory := drive.mounted / str(number)).mkdir()
            words, image, content = await prepare(directory, suffix, action)
            with failing_sync(drive, number, lasts=False) as syncs:
                result = await command(*words)
            if result.exit_code:
                result = await command(*words)
            if result.exit_code:  # the merge was complete, and the parent has its new identity
                remedy = re.search(r"pyiscsi-target (disk repair .*)", result.stderr)[1]
                await command(*shlex.split(remedy))  # it may report the parent's footer copy
                await succeeds(*words)
            await write_to(image, content, 6 * MIB + 65536, b"l" * 4096)
            drive.remount()
            is_right = await asyncio.to_thread(read_image, image) == content
            assert is_right, f"other data after sync {number}"
            shutil.rmtree(directory)
            if number > len(syncs):
                break
    assert number > 2
