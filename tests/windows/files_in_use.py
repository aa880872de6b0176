"""Commands while another program has a file open. `test_storage` runs these in Windows' Python.

Windows checks sharing modes between handles, so a handle in this process stands for that program.
"""

import asyncio
import os
import stat
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import wraps
from pathlib import Path

import pytest
from click.testing import CliRunner

from pyiscsi_target import serve
from pyiscsi_target.backup.output_file import ScatteredReader
from pyiscsi_target.cli import main
from pyiscsi_target.client import CommandFailed, Portal, Session
from pyiscsi_target.config.editing.edit import edit_config
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.base import Provisioning, StorageError, StorageFault
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.images.merge import Merge
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.util import files

if sys.platform == "win32":
    import _winapi

    from pyiscsi_target.windows import files as windows

TARGET = "iqn.2026-11.lab.example:cluster"
CONFIG = f"""
[server]
portals = ["127.0.0.1:0"]
state_dir = "state"
drain_timeout_s = 0
web = false
[disks.data]
path = "data.vhdx"
size = "8 MiB"
[disks.raw]
path = "raw.img"
size = "8 MiB"
[targets."{TARGET}"]
luns = {{ 0 = "data", 1 = "raw" }}
initiators = ["*"]
"""
OLD, NEW = b"old.".ljust(512), b"new.".ljust(512)
SHARE_NONE, SHARE_READ, SHARE_READ_WRITE, SHARE_ALL = 0, 1, 3, 7


class Clock:
    """Lets retries time out quickly, and runs `on_sleep` at the first one."""

    def __init__(self):
        self.now_s, self.on_sleep = 0.0, []

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += 0.5
        time.sleep(0.01)  # other threads also open files briefly
        while self.on_sleep:
            self.on_sleep.pop()()


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(files, "time", clock := Clock())
    return clock


@pytest.fixture(autouse=True)
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lab.toml").write_text(CONFIG, encoding="utf-8")
    return tmp_path / "lab.toml"


def open_handle(path, sharing=SHARE_READ_WRITE):
    return _winapi.CreateFile(
        str(path), _winapi.GENERIC_READ, sharing, 0, _winapi.OPEN_EXISTING, 0, 0
    )


@contextmanager
def reading(path, sharing=SHARE_READ_WRITE):
    handle = open_handle(path, sharing)
    try:
        yield
    finally:
        _winapi.CloseHandle(handle)


def scan(path, clock, sharing=SHARE_READ):
    """Keep the file open until a command waits for it, like a virus scanner."""
    handle = open_handle(path, sharing)
    clock.on_sleep.append(lambda: _winapi.CloseHandle(handle))


async def run(*arguments, status=0):
    done = await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
    assert done.exit_code == status, done.output
    return done.output


async def disk_command(*arguments, status=0):
    return await run("disk", *arguments, "--config", "lab.toml", status=status)


def on_server_loop(test):
    @pytest.mark.usefixtures("clock")
    @wraps(test)
    def run_test(**fixtures):
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(test(**fixtures))

    return run_test


@asynccontextmanager
async def serving():
    """Yield a function that returns the first block of a LUN, and optionally overwrites it."""
    async with serve("lab.toml") as target:
        host, _, port = target.portal.rpartition(":")

        async def first_block(lun=0, then=None):
            async with Session.connect(Portal(host, int(port)), TARGET) as session:
                await session.ready(lun)
                block = await session.read(lun, 0, 1)
                if then is not None:
                    await session.write(lun, 0, then)
                return block

        yield first_block


def backups():
    return [*Path("backups").glob("2*")]


def images():
    """Return the images in the directory, and whether each is writable."""
    found = (path for path in Path().iterdir() if "data" in path.name or "raw" in path.name)
    found = (path for path in found if path.suffix != ".json")  # the label of a snapshot
    return {path.name: bool(path.stat().st_mode & stat.S_IWRITE) for path in found}


@on_server_loop
async def test_snapshot_commands_change_nothing_while_a_file_is_being_read():
    async with serving() as first_block:
        for lun in (0, 1):
            await first_block(lun, then=OLD)
        await disk_command("snapshot", "one", "data", "raw")
        await disk_command("snapshot", "two", "data")
        for lun in (0, 1):
            await first_block(lun, then=NEW)
        before = images()
        for name, sharing, command in (
            ("data.vhdx", SHARE_READ_WRITE, "snapshot three raw data"),
            ("data.vhdx", SHARE_ALL, "snapshot three data"),
            ("data.vhdx", SHARE_READ_WRITE, "restore one data --force --alone"),
            ("data.vhdx", SHARE_ALL, "delete-snapshot two data"),
            ("data@two.vhdx", SHARE_READ, "delete-snapshot two data"),
            ("data@two.vhdx", SHARE_READ_WRITE, "delete-snapshot one data"),
            ("raw.img", SHARE_READ_WRITE, "restore one raw --force --alone"),
        ):
            with reading(name, sharing):
                assert f"{name}: in use" in await disk_command(*command.split(), status=1)
                assert await first_block(int(name == "raw.img")) == NEW
            assert images() == before
        with reading("raw@one.img"):
            await disk_command("delete-snapshot", "one", "raw", status=1)
        assert images() == before

        with reading("data@one.vhdx", SHARE_READ), reading("data@two.vhdx", SHARE_READ):
            await disk_command("snapshot", "three", "data")
            await disk_command("restore", "three", "data", "--alone", "--force")
        with reading("data.vhdx"), reading("raw.img"):
            await disk_command("resize", "data", "16MiB")
            await disk_command("clone", "data", "copy", "--target", TARGET)
            await disk_command("snapshot", "two", "raw")
        assert (await first_block(0), await first_block(2)) == (NEW, NEW)


@on_server_loop
async def test_snapshot_commands_wait_for_a_virus_scanner(clock):
    async with serving() as first_block:
        await first_block(then=OLD)
        for command in ("snapshot", "restore", "delete-snapshot"):
            scan("data.vhdx", clock, SHARE_READ_WRITE)
            await disk_command(
                command, "one", "data", *["--force", "--alone"] * (command == "restore")
            )
            assert await first_block() == OLD
    assert images() == {"data.vhdx": True, "raw.img": True}


@on_server_loop
async def test_disk_stays_online_if_a_reader_arrives_during_a_snapshot(monkeypatch):
    link, handles = os.link, []

    def link_and_read(source, target):
        link(source, target)
        if Path(target).name == "data@one.vhdx" and not handles:
            handles.append(open_handle(source))

    monkeypatch.setattr(os, "link", link_and_read)
    async with serving() as first_block:
        await first_block(then=OLD)
        await disk_command("snapshot", "one", "data", status=1)
        assert await first_block(then=NEW) == OLD
        assert "one" not in await disk_command("snapshots", "data", "--json")
        _winapi.CloseHandle(handles[0])
        await disk_command("snapshot", "one", "data")
        assert await first_block(then=OLD) == NEW
        await disk_command("restore", "one", "data", "--alone", "--force")
        assert await first_block() == NEW


@on_server_loop
async def test_snapshot_deletion_can_be_repeated_if_a_reader_arrives_during_it(monkeypatch):
    begin, handles = Merge.begin, []

    def read_and_begin(merge):
        if not handles:
            handles.append(open_handle(merge.child.file.name))
        return begin(merge)

    monkeypatch.setattr(Merge, "begin", read_and_begin)
    async with serving() as first_block:
        await disk_command("snapshot", "one", "data")
        await first_block(then=OLD)
        await disk_command("delete-snapshot", "one", "data", status=1)
        assert await first_block(then=NEW) == OLD
        _winapi.CloseHandle(handles[0])
        await disk_command("delete-snapshot", "one", "data")
        assert await first_block() == NEW
    assert images() == {"data.vhdx": True, "raw.img": True}


@on_server_loop
async def test_disk_returns_if_another_program_takes_its_image_during_a_snapshot(monkeypatch):
    """The image is unlocked for a moment, because Windows cannot replace an open file."""
    handles = []
    monkeypatch.setattr(
        files, "require_closed", lambda path, **_: handles.append(open_handle(path, SHARE_NONE))
    )
    monkeypatch.setattr("pyiscsi_target.disks.disk.RETRY_INTERVAL_S", 0.05)
    async with serving() as first_block:
        await first_block(then=OLD)
        assert "in use" in await disk_command("snapshot", "one", "data", status=1)
        _winapi.CloseHandle(handles[0])
        async with asyncio.timeout(60):
            while True:
                with suppress(CommandFailed):  # not ready yet
                    assert await first_block() == OLD
                    break
    assert images() == {"data.vhdx": True, "raw.img": True}


@on_server_loop
async def test_link_left_by_a_failed_snapshot_does_not_keep_the_disk_offline():
    async with serving() as first_block:
        await first_block(then=OLD)
    os.link("data.vhdx", "data@one.vhdx")
    with reading("data.vhdx"):
        async with serving() as first_block:
            assert await first_block(then=NEW) == OLD
    async with serving() as first_block:
        assert images() == {"data.vhdx": True, "raw.img": True}
        assert await first_block() == NEW


@on_server_loop
async def test_served_image_cannot_be_deleted_or_renamed():
    async with serving():
        await disk_command("snapshot", "one", "data")
        for name in images().keys() - {"data@one.vhdx"}:
            with pytest.raises(PermissionError):
                os.unlink(name)
        for name in images():
            with pytest.raises(PermissionError):
                os.rename(name, "other")


@on_server_loop
async def test_image_that_is_being_read_is_neither_deleted_nor_merged():
    async with serving():
        for disk in ("raw", "data"):
            await disk_command("detach", disk)
    with reading("raw.img"):
        assert "in use" in await disk_command("delete-image", "raw", "--confirm", "raw", status=1)
    await disk_command("delete-image", "raw", "--confirm", "raw")
    assert images() == {"data.vhdx": True}

    await run("disk", "create", "child.vhdx", "--parent", "data.vhdx")
    with reading("child.vhdx"):
        assert "in use" in await run("disk", "merge", "child.vhdx", status=1)
    await run("disk", "merge", "child.vhdx")  # it still matches its parent


@on_server_loop
async def test_readers_delay_pruning_but_not_restoring_from_a_backup():
    async with serving() as first_block:
        await run("backup", "lab.toml", "backups")
        (oldest,) = backups()
        await first_block(then=OLD)
        with reading(next(oldest.glob("*/data.*"))):
            await asyncio.to_thread(CliRunner().invoke, main, "backup lab.toml backups --keep 1")
        assert len(backups()) == 2
        await run("backups", "verify", str(oldest))
        await run("backup", "lab.toml", "backups", "--keep", "1")
        assert len(backups()) == 1
        await run("backups", "verify", "backups")
        await first_block(then=NEW)
        with reading("data.vhdx"):
            await run("backups", "restore", "backups", "data", "--alone", "--config", "lab.toml")
        assert await first_block() == OLD


@on_server_loop
async def test_image_that_hyper_v_has_open_is_reported_as_busy():
    await run("disk", "create", "vm.vhdx", "--size", "8MiB")
    with reading("vm.vhdx", SHARE_READ):
        with pytest.raises(StorageError, match="Hyper-V") as raised:
            open_image(Path("vm.vhdx"), read_only=False)
        assert raised.value.fault is StorageFault.BUSY
    with reading("vm.vhdx", SHARE_NONE):
        for command in ("info vm.vhdx", "check vm.vhdx", "attach vm.vhdx --config lab.toml"):
            assert "Dismount-DiskImage" in await run("disk", *command.split(), status=1)


@on_server_loop
async def test_io_does_not_use_the_handle_that_flushes(monkeypatch):
    """Windows runs one call at a time on that handle."""
    await run("disk", "create", "raw.img", "--size", "8MiB")
    async with open_image(Path("raw.img"), read_only=False) as disk:
        used, fstat = [], os.fstat
        monkeypatch.setattr(blocking.os, "fstat", lambda fd: used.append(fd) or fstat(fd))
        await disk.write(0, [OLD * 512])
        await disk.deallocate(512, 128 << 10)
        await disk.extents(0, 8 << 20, 10)
        await disk.resize(16 << 20)
        assert used
        assert disk.locked_fd not in used
    content = files.read_file(Path("raw.img"))
    assert content[: 130 << 10] == OLD + bytes(128 << 10) + OLD * 3


def add_disk(config, name):
    with edit_config(config) as edit:
        edit.document["disks"][name] = {"path": "ram:", "size": "1 MiB"}
        edit.write()


def test_concurrent_config_edits_all_succeed_while_the_config_is_being_read(config):
    names, done = [f"disk{number}" for number in range(8)], threading.Event()

    def watch():
        while not done.wait(0.01):
            load_config(config)

    with ThreadPoolExecutor(5) as threads:
        watcher = threads.submit(watch)
        try:
            list(threads.map(add_disk, [config] * len(names), names))
        finally:
            done.set()
        watcher.result()
    assert load_config(config).disks.keys() == {"data", "raw", *names}
    assert os.listdir() == ["lab.toml"]


@pytest.mark.parametrize("sharing", [SHARE_NONE, SHARE_READ, SHARE_ALL])
def test_config_edit_waits_for_a_virus_scanner(config, clock, sharing):
    scan(config, clock, sharing)
    add_disk(config, "new")
    assert "new" in load_config(config).disks


def test_uncached_reads_may_be_unaligned():
    content = os.urandom(10_000)
    Path("file").write_bytes(content)
    with closing(ScatteredReader(Path("file"))) as file:
        assert isinstance(file._calls._reader, windows.UncachedFile)
        for start, end in ((0, 4096), (1, 2), (4000, 8200), (8192, 10_000)):
            assert file.read(start, end - start) == content[start:end]
        with pytest.raises(StorageError):
            file.read(9_999, 2)


@on_server_loop
async def test_sparse_image_reports_its_data_and_frees_unmapped_space():
    await run("disk", "create", "raw.img", "--size", "64MiB")
    async with open_image(Path("raw.img"), read_only=False) as disk:
        if not windows.has_reliable_ranges(disk.locked_fd):
            pytest.skip("needs sparse files on NTFS, which Wine lacks")
        unit, offsets = 64 << 10, range(0, 64 << 20, 512 << 10)  # more than one call returns
        for offset in offsets:
            await disk.write(offset, [OLD * (unit // 512)])
        await disk.deallocate(offsets[1], unit)
        found = await disk.extents(0, disk.size_bytes, 1000)
        mapped = [one.offset_bytes for one in found if one.provisioning is Provisioning.MAPPED]
        assert mapped == [offsets[0], *offsets[2:]]
        await disk.flush()
        assert windows.stored_bytes("raw.img") == len(mapped) * unit


def test_allocated_ranges_are_fetched_in_pages(monkeypatch):
    stored = [(number << 17, (number << 17) + (1 << 16)) for number in range(100)]

    def query(fd, control, wanted, found):
        left = [(start, end - start) for start, end in stored if end > wanted[0]]
        for slot, one in zip(found, left, strict=False):
            slot[:] = one
        return 234 * (len(left) > len(found)), 16 * min(len(left), len(found))  # ERROR_MORE_DATA

    monkeypatch.setattr(windows, "_file_control", query)
    assert [*windows.allocated_ranges(0, 5, 1 << 30)] == [(5, 1 << 16), *stored[1:]]
    monkeypatch.setattr(windows, "_file_control", lambda *_: (50, 0))  # ERROR_NOT_SUPPORTED
    assert [*windows.allocated_ranges(0, 5, 1 << 30)] == [(5, 1 << 30)]
