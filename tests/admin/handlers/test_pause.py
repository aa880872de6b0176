"""The work that is done while a VHD or VHDX disk is paused, and what an operation leaves behind."""

import asyncio
import gc
import random
import sys
import threading
import weakref
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest

from pyiscsi_target import storage
from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.engine.blocking import BlockingFile
from pyiscsi_target.storage.file.engine.inline import InlineIo
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.check import check_image
from pyiscsi_target.storage.kept_layers import KeptLayers, image_chain
from pyiscsi_target.storage.open import open_image
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.images import GIB, KIB, content_of
from tests.support.storage.large_chains import large_chain

SUFFIXES = pytest.mark.parametrize("suffix", [".vhdx", ".vhd"])
STEPS = (
    ("snapshot", "new"),
    ("restore", "0"),  # leaves the other snapshots on a branch
    ("restore", "new"),  # opens that branch
    ("delete-snapshot", "0"),
    ("delete-snapshot", "new"),
)


async def request(live, name, snapshot, disks=("data",)):
    directory = live.app.running.config.server.state_dir
    await asyncio.to_thread(ask, directory, name, disks=[*disks], snapshot=snapshot, force=True)


async def other_request(live, name, **arguments):
    await asyncio.to_thread(ask, live.app.running.config.server.state_dir, name, **arguments)


@contextmanager
def work_in_pauses(unit):
    """Count the bytes transferred, and the lines run in `storage`, while the disk is quiesced.

    Every table entry that is handled takes at least one line.
    """
    work, package = Counter[str](), str(Path(storage.__file__).parent)

    def trace(frame, event, argument):
        if not (unit.tasks.quiesces and frame.f_code.co_filename.startswith(package)):
            return None
        work["lines"] += 1
        if event == "call" and frame.f_code is BlockingFile.read_all.__code__:
            work["bytes"] += len(frame.f_locals["into"])
        elif event == "call" and frame.f_code is BlockingFile._write_all.__code__:
            work["bytes"] += sum(map(len, frame.f_locals["data"]))
        elif event == "call" and frame.f_code is BlockingFile._zero_units.__code__:
            work["bytes"] += frame.f_locals["length_bytes"]
        return trace

    before = sys.gettrace(), threading.gettrace()
    sys.settrace(trace)
    threading.settrace(trace)
    try:
        yield work
    finally:
        sys.settrace(before[0])
        threading.settrace(before[1])


async def work_of_steps(directory, suffix, size_bytes, depth):
    directory.mkdir()
    disk, found = {"path": f"data{suffix}"}, {}
    await asyncio.to_thread(large_chain, directory / disk["path"], size_bytes, depth)
    async with serving(config_of(directory, disks={"data": disk}), directory) as live:
        unit = live.app._units["data"]
        for step in STEPS:
            with work_in_pauses(unit) as found[step]:
                await request(live, *step)
        config_of(directory, disks={"data": {**disk, "read_only": True}})
        with work_in_pauses(unit) as found["reload", ""]:
            await other_request(live, "reload", force=True)
    return found


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(("suffix", "size_bytes"), [(".vhdx", 2 * GIB), (".vhd", 16 * GIB)])
async def test_pause_does_not_depend_on_size_use_or_depth(
    tmp_path, monkeypatch, suffix, size_bytes
):
    """Each further layer costs only a lookup of its path."""
    # Inline I/O would not be counted, and its share depends on the load of the machine.
    for method in ("_read_cached", "_read_within_budget", "_write_if_idle"):
        monkeypatch.setattr(InlineIo, method, lambda *_: False)
    small = await work_of_steps(tmp_path / "small", suffix, 8 * MIB, 2)
    large = await work_of_steps(tmp_path / "large", suffix, size_bytes, 6)
    for step, work in large.items():
        assert 0 < work["bytes"] < small[step]["bytes"] + 2 * KIB, step
        assert 0 < work["lines"] < small[step]["lines"] + 4 * 1500, step


@pytest.mark.slow
@SUFFIXES
async def test_replaced_tables_are_freed_without_a_garbage_collection(tmp_path, suffix):
    await asyncio.to_thread(large_chain, tmp_path / f"data{suffix}", 8 * MIB, 2)
    config, seen = config_of(tmp_path, disks={"data": {"path": f"data{suffix}"}}), weakref.WeakSet()
    async with serving(config, tmp_path) as live:
        unit = live.app._units["data"]
        gc.disable()
        try:
            for step in STEPS:
                seen.update(part for one in image_chain(unit.store) for part in (one, one.tables))
                await request(live, *step)
                served = {part for one in image_chain(unit.store) for part in (one, one.tables)}
                await live.until(lambda: set(seen) <= served)  # noqa: B023
        finally:
            gc.enable()


@pytest.mark.slow
@SUFFIXES
async def test_hosts_run_while_a_fixed_image_is_expanded(tmp_path, suffix, monkeypatch):
    """That happens in a resize, and when the snapshot from before a resize is deleted."""
    zeroing, resume, zero_range = Event(), Event(), BlockingFile._zero_units

    def slowly(file, *arguments):
        if not resume.is_set() and not zeroing.is_set():
            zeroing.set()
            assert resume.wait(30)
        return zero_range(file, *arguments)

    async def runs_during(work):
        zeroing.clear()
        resume.clear()
        task = asyncio.create_task(work)
        try:
            assert await asyncio.to_thread(zeroing.wait, 30)
            assert not (await peer.command(write_16(1, 1), data=b"x" * 512)).status
            assert (await peer.command(read_16(1, 1), read_bytes=512)).data == b"x" * 512
            assert not task.done()
        finally:
            resume.set()
            await task
        await peer.ready()

    disks = {"data": {"path": f"data{suffix}", "size": 32 * MIB, "kind": "fixed"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        resume.set()
        monkeypatch.setattr(BlockingFile, "_zero_units", slowly)
        await runs_during(other_request(live, "resize", disk="data", size_bytes=64 * MIB))
        await request(live, "snapshot", "one")
        await other_request(live, "resize", disk="data", size_bytes=96 * MIB)
        await peer.ready()
        await runs_during(request(live, "delete-snapshot", "one"))


@pytest.mark.slow
@SUFFIXES
async def test_failed_snapshot_is_undone_on_the_disks_that_had_it(tmp_path, suffix, monkeypatch):
    link = snapshots._link

    def failing(source, target, image):
        if target.name.startswith("log@"):
            raise StorageError(StorageFault.MEDIUM, "no link")
        link(source, target, image)

    disks = {name: {"path": f"{name}{suffix}", "size": 8 * MIB} for name in ("data", "log")}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        await request(live, "snapshot", "one", ["data"])
        assert not (await peer.command(write_16(0, 1), data=b"x" * 512)).status
        monkeypatch.setattr(snapshots, "_link", failing)
        with pytest.raises(ControlError, match=r'disk "log": no link$'):
            await request(live, "snapshot", "two", disks)
        assert (await peer.command(read_16(0, 1), read_bytes=512)).data == b"x" * 512
    names = {path.stem for path in tmp_path.glob(f"*{suffix}*")}
    assert names == {"data", "data@one", f".data@one{suffix}", "log"}


@SUFFIXES
async def test_kept_tables_are_ignored_if_the_file_was_written_meanwhile(tmp_path, suffix):
    image, layers = tmp_path / f"data{suffix}", KeptLayers()
    await asyncio.to_thread(large_chain, image, 8 * MIB, 0)
    async with layers.closing(disk := open_image(image, read_only=False)):
        await disk.close()
    async with open_image(image, read_only=False) as other:
        await other.write(4 * MIB, [b"x" * 512])
    async with open_image(image, read_only=True, layers=layers) as disk:
        await disk.read(4 * MIB, memoryview(found := bytearray(512)))
    assert found == b"x" * 512


class RandomHost:
    """Writes and unmaps, and knows what the disk must contain."""

    def __init__(self, peer, size_bytes, seed):
        self.peer, self.content, self.random = peer, bytearray(size_bytes), random.Random(seed)
        self.limit_bytes = size_bytes

    async def step(self):
        """Change a range, and read another. A new size is reported instead of running a command."""
        source = self.random
        length = source.choice((512, 8 * KIB, 128 * KIB))
        offsets = source.randrange(0, self.limit_bytes - length, 512), self.limit_bytes - length
        offset, data = source.choice(offsets), source.randbytes(length)
        cdb = write_16(offset // 512, length // 512)
        if source.random() < 0.2:
            offset = offset // (2 * MIB) * 2 * MIB
            length = min(2 * MIB, self.limit_bytes - offset)
            cdb = b"\x93\x08" + write_16(offset // 512, length // 512)[2:]  # WRITE SAME, UNMAP
            done, data = await self.peer.command(cdb, data=bytes(512)), bytes(length)
        else:
            done = await self.peer.command(cdb, data=data)
        if not done.status:
            self.content[offset : offset + length] = data
        offset = source.choice((source.randrange(0, self.limit_bytes, 512), self.limit_bytes - 512))
        read = await self.peer.command(read_16(offset // 512, 1), read_bytes=512)
        assert read.status or read.data == self.content[offset : offset + 512]
        assert {one.asc[0] for one in (done, read) if one.status} <= {0x28, 0x2A}

    async def during(self, work):
        task = asyncio.create_task(work)
        try:
            while not task.done():
                await self.step()
        finally:
            await task

    async def discard_beyond(self, size_bytes):
        blocks = (len(self.content) - size_bytes) // 512
        await self.peer.ready()
        cdb = b"\x93\x08" + write_16(size_bytes // 512, blocks)[2:]
        assert not (await self.peer.command(cdb, data=bytes(512))).status
        self.limit_bytes = size_bytes

    def resized(self, size_bytes):
        self.content = self.content[:size_bytes].ljust(size_bytes, b"\0")
        self.limit_bytes = size_bytes


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(8))
@SUFFIXES
async def test_files_match_what_the_host_saw_after_many_operations(tmp_path, suffix, seed):
    """The tables are never read again, so a difference from the files would go unnoticed."""
    image, source, taken = tmp_path / f"data{suffix}", random.Random(seed), {}
    disks = {"data": {"path": image.name, "size": 6 * MIB}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        host = RandomHost(await live.log_in(), 6 * MIB, seed)
        for number in range(24):
            for _ in range(6):
                await host.step()
            kind = source.choice(("take", "take", "delete", "resize", "resize", "restore"))
            if kind == "take" or not taken:
                await request(live, "snapshot", str(number))
                taken[str(number)] = bytes(host.content)
            elif kind == "delete":
                del taken[name := source.choice([*taken])]
                await host.during(request(live, "delete-snapshot", name))
            elif kind == "restore":
                async with host.peer.responding():
                    await request(live, "restore", name := [*taken][-1])
                host.content = bytearray(taken[name])
                host.resized(len(host.content))
                await host.peer.ready()
            else:
                size_bytes = source.randrange(MIB, 12 * MIB, 512)
                if size_bytes < len(host.content):
                    await host.discard_beyond(size_bytes)
                await host.during(other_request(live, "resize", disk="data", size_bytes=size_bytes))
                host.resized(size_bytes)
    assert await asyncio.to_thread(content_of, image) == host.content
    for name, content in taken.items():
        path = snapshots.snapshot_path(image, name)
        assert await asyncio.to_thread(content_of, path) == content
    assert [one for one in await check_image(image) if one.fix.value != "compact"] == []
