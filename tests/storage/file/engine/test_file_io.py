import asyncio
import ctypes
import errno
import os
import subprocess
import threading
from collections.abc import Callable
from itertools import count

import pytest

from pyiscsi_target.storage.base import Extent, Provisioning, StorageError, StorageFault
from pyiscsi_target.storage.file.engine import blocking as module
from pyiscsi_target.storage.file.engine import inline
from pyiscsi_target.storage.file.engine.blocking import remaining
from pyiscsi_target.storage.file.engine.blocking_budget import BlockingBudget
from pyiscsi_target.storage.file.engine.file_io import FileIo
from pyiscsi_target.storage.file.engine.flushes import LITTLE_BYTES
from pyiscsi_target.storage.file.engine.libc import flagged_io
from tests.storage.conftest import NOWAIT, POSITIONED
from tests.support.system.capabilities import HOLES, MOUNTS, needs
from tests.support.system.io_engines import without_aio
from tests.support.system.os_calls import hide_calls, replace_call

LENGTH_BYTES = 64 * 1024
real_preadv: Callable[..., int] = getattr(os, "preadv", len)
real_pwritev: Callable[..., int] = getattr(os, "pwritev", len)

pytestmark = pytest.mark.skipif(real_preadv is len, reason="these calls are replaced here")


class Clock:
    """A manual clock. Each reading adds the next of `steps_s`, and counts as a wait."""

    def __init__(self):
        self.now_s = 0.0
        self.steps_s: list[float] = []
        self.waits = count().__next__

    def __call__(self):
        self.now_s += self.steps_s.pop(0) if self.steps_s else 0.0
        return self.now_s


@pytest.fixture
def clock():
    return Clock()


Maker = Callable[..., FileIo]


@pytest.fixture
async def make(tmp_path, clock):
    """Return a factory for a FileIo on a file full of `a`. All are closed afterwards."""
    made: list[FileIo] = []

    def maker(**options):
        path = tmp_path / "disk.img"
        path.write_bytes(b"a" * LENGTH_BYTES)
        fd = os.open(path, os.O_RDWR)
        budgets = {
            "read_budget": BlockingBudget(clock, clock.waits),
            "write_budget": BlockingBudget(clock, clock.waits),
        }
        made.append(FileIo(fd, "/a/disk", **{**budgets, **options}))
        return made[-1]

    yield maker
    for io in made:
        try:
            await io.close()
        except StorageError as error:
            assert "flushes fail until" in str(error)  # noqa: PT017


def buffer(length_bytes=512):
    return memoryview(bytearray(length_bytes))


# Reads


def test_remaining_skips_the_written_bytes():
    data = [b"abc", b"", b"de", b"f"]
    joined = b"abcdef"
    for written in range(7):
        left = remaining(data, written)
        assert b"".join(left) == joined[written:]
        assert all(map(len, left))


@pytest.fixture
def with_nowait(monkeypatch):
    """Use RWF_NOWAIT even where it is missing, as on tmpfs. The test must replace `preadv`."""
    monkeypatch.setattr(inline, "takes_nowait", lambda fd: True)


@pytest.mark.usefixtures("with_nowait")
async def test_uncached_data_is_read_in_a_thread(make, monkeypatch):
    io = make()
    threads: list[bool] = []

    def preadv(fd, buffers, offset, flags=0):
        threads.append(threading.current_thread() is not threading.main_thread())
        if flags:
            raise BlockingIOError(errno.EAGAIN, "not cached")
        return real_preadv(fd, buffers, offset)

    replace_call(monkeypatch, "preadv", preadv)
    into = buffer()
    assert not io.read_now(0, into)
    await io.read(0, into)
    assert into == b"a" * 512
    assert threads == [False, True]


@pytest.mark.usefixtures("with_nowait")
async def test_partly_cached_read_is_not_done_inline(make, monkeypatch):
    io = make()
    replace_call(monkeypatch, "preadv", lambda *_: 100)
    assert not io.read_now(0, buffer())


@pytest.mark.usefixtures("with_nowait")
async def test_inline_read_uses_rwf_nowait(make, monkeypatch):
    io = make()
    seen: list[object] = []

    def preadv(fd, buffers, offset, flags=0):
        seen.append(flags)
        return len(buffers[0])

    replace_call(monkeypatch, "preadv", preadv)
    assert io.read_now(0, buffer())
    assert seen == [flagged_io.RWF_NOWAIT]


async def test_blocking_close_ends_the_threads(make):
    io = make()
    before = set(threading.enumerate())
    await io._workers.run(int)
    (thread,) = set(threading.enumerate()) - before
    io.close_blocking()
    assert not thread.is_alive()


async def test_short_reads_are_resumed(make, monkeypatch):
    io = make()

    def preadv(fd, buffers, offset, flags=0):
        return real_preadv(fd, [buffers[0][:100]], offset)

    replace_call(monkeypatch, "preadv", preadv)
    into = buffer(4096)
    await io.read(512, into)
    assert into == b"a" * 4096


async def test_medium_error_reports_its_offset(make, monkeypatch):
    io = make()

    def preadv(fd, buffers, offset, flags=0):
        if offset + len(buffers[0]) <= 1024:
            return real_preadv(fd, buffers, offset)
        if offset < 1024:
            return real_preadv(fd, [buffers[0][: 1024 - offset]], offset)
        raise OSError(errno.EIO, "bad sector")

    replace_call(monkeypatch, "preadv", preadv)
    assert not io.read_now(0, buffer(4096))
    with pytest.raises(StorageError, match="/a/disk: read at byte 1024") as caught:
        await io.read(0, buffer(4096))
    assert caught.value.fault is StorageFault.MEDIUM
    assert caught.value.offset_bytes == 1024
    await io.read(0, buffer(1024))


async def test_without_nowait_a_slow_file_reads_in_threads(make, clock, monkeypatch):
    hide_calls(monkeypatch, NOWAIT)
    io = make()
    assert io.read_now(0, buffer())
    for _ in range(2):  # the first only makes it wary
        clock.steps_s = [0.0, 0.05]  # the call takes 50 ms
        assert io.read_now(0, buffer())
    assert not io.read_now(0, buffer())
    clock.now_s += 60.0
    assert io.read_now(0, buffer())


async def test_without_pread_nothing_runs_on_the_event_loop(make, monkeypatch):
    hide_calls(monkeypatch, POSITIONED)
    io = make()
    assert not io.read_now(0, buffer())
    assert not io.write_now(0, [b"x" * 512])


async def test_without_pread_concurrent_io_does_not_mix(make, monkeypatch):
    hide_calls(monkeypatch, POSITIONED)
    io = make()
    blocks = [bytes([number]) * 512 for number in range(64)]
    await asyncio.gather(*(io.write(512 * at, [block]) for at, block in enumerate(blocks)))
    into = [buffer() for _ in blocks]
    await asyncio.gather(*(io.read(512 * at, one) for at, one in enumerate(into)))
    assert [bytes(one) for one in into] == blocks


# Writes


async def test_a_slow_file_is_written_in_threads_for_a_while(make, clock):
    io = make()
    assert io.write_now(0, [b"b" * 512])
    for _ in range(2):  # the first only makes it wary
        clock.steps_s = [0.0, 0.05]  # the call takes 50 ms
        assert io.write_now(0, [b"c" * 512])
    assert not io.write_now(0, [b"d" * 512])
    into = buffer()
    await io.read(0, into)
    assert into == b"c" * 512
    clock.now_s += 60.0
    assert io.write_now(0, [b"e" * 512])


async def test_slow_file_is_not_probed_for_a_freeze(make, clock):
    """The probe may have to wait for the disk."""
    io = make()
    for _ in range(2):
        clock.steps_s = [0.0, 0.05]
        assert io.write_now(0, [b"b" * 512])

    def ask():
        raise AssertionError

    io._inline.is_thawed = ask
    assert not io.write_now(0, [b"c" * 512])
    await io.write(0, [b"c" * 512])


async def test_slow_failures_move_writes_to_threads(make, clock, monkeypatch):
    io = make()

    def pwritev(fd, data, offset, flags=0):
        clock.now_s += 30.0
        raise OSError(errno.EIO, "timed out")

    replace_call(monkeypatch, "pwritev", pwritev)
    for _ in range(2):
        with pytest.raises(StorageError):
            io.write_now(0, [bytes(512)])
    assert not io.write_now(0, [bytes(512)])


async def test_short_writes_are_resumed(make, monkeypatch):
    io = make()

    def pwritev(fd, data, offset, flags=0):
        return real_pwritev(fd, [memoryview(data[0])[:100]], offset)

    replace_call(monkeypatch, "pwritev", pwritev)
    assert io.write_now(512, [b"b" * 512, b"c" * 512])
    await io.write(2048, [b"d" * 512, b"e" * 512])
    await io.write(4096, [b"f" * 512, b"g" * 512], durable=True)
    into = buffer(5120)
    await io.read(0, into)
    assert bytes(into) == b"".join(bytes([letter]) * 512 for letter in b"abca" + b"deaa" + b"fg")


async def test_a_write_that_writes_nothing_is_an_error(make, monkeypatch):
    io = make()
    replace_call(monkeypatch, "pwritev", lambda *_: 0)
    with pytest.raises(StorageError) as caught:
        io.write_now(0, [bytes(512)])
    assert caught.value.fault is StorageFault.MEDIUM


@pytest.mark.parametrize(
    ("code", "fault"),
    [(errno.EIO, StorageFault.MEDIUM), (errno.ENOSPC, StorageFault.OUT_OF_SPACE)],
)
async def test_failed_write_reports_its_fault_and_offset(make, monkeypatch, code, fault):
    io = make()

    def pwritev(fd, data, offset, flags=0):
        raise OSError(code, "x")

    replace_call(monkeypatch, "pwritev", pwritev)
    with pytest.raises(StorageError, match="/a/disk: write at byte 512") as caught:
        io.write_now(512, [bytes(512)])
    assert (caught.value.fault, caught.value.offset_bytes) == (fault, 512)
    for durable in (False, True):
        with pytest.raises(StorageError) as caught:
            await io.write(512, [bytes(512)], durable=durable)
        assert (caught.value.fault, caught.value.offset_bytes) == (fault, 512)
    await io.flush()  # a failed write does not fail later flushes


@pytest.fixture
def full_device():
    if not os.path.exists("/dev/full"):
        pytest.skip("needs /dev/full")
    return os.open("/dev/full", os.O_RDWR)


async def test_full_device_fails_with_out_of_space(full_device):
    io = FileIo(full_device, "/dev/full")
    with pytest.raises(StorageError) as caught:
        io.write_now(0, [bytes(512)])
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    with pytest.raises(StorageError) as caught:
        await io.write(0, [bytes(512)])
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    with pytest.raises(StorageError):  # it does not support sync either
        await io.close()


@pytest.fixture
def tiny_file_system(tmp_path):
    """A 1 MiB tmpfs."""
    MOUNTS.require()
    mount = tmp_path / "tiny"
    mount.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(mount)], check=True)
    yield mount
    subprocess.run(["umount", mount], check=True)


@needs(HOLES)
async def test_full_file_system_fails_writes_until_space_is_freed(tiny_file_system):
    path = tiny_file_system / "disk.img"
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 4 << 20)
    io = FileIo(fd, str(path))
    with pytest.raises(StorageError, match=str(path)) as caught:
        io.write_now(0, [b"x" * 4096] * 512)
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    with pytest.raises(StorageError) as caught:
        await io.write(2 << 20, [b"x" * 4096], durable=True)
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    await io.flush()  # the failed writes lost no acknowledged data
    await io.punch(0, 4 << 20)
    assert io.write_now(2 << 20, [b"x" * 4096])  # writes succeed again
    await io.close()


# Durability


@pytest.fixture
def syncs_in_threads():
    with without_aio():
        yield


@pytest.fixture
def with_range_syncs(recent_kernel, monkeypatch):
    """Trust RWF_DSYNC even on overlayfs. The test must replace `pwritev`."""
    monkeypatch.setattr(module, "syncs_ranges", lambda fd: True)


class Calls:
    """Records writes and syncs in order, and fails those that `fails` selects with EIO."""

    def __init__(self, monkeypatch):
        self.seen: list[object] = []
        self.fails: Callable[[object], bool] = lambda call: False
        self.may_sync = threading.Event()
        self.may_sync.set()
        replace_call(monkeypatch, "pwritev", self._write)
        monkeypatch.setattr(os, "fdatasync", self._sync)

    def _note(self, call):
        self.seen.append(call)
        if self.fails(call):
            raise OSError(errno.EIO, "write-back failed")

    def _write(self, fd, data, offset, flags=0):
        self._note(("write and sync" if flags else "write", offset))
        return real_pwritev(fd, data, offset)

    def _sync(self, fd):
        assert self.may_sync.wait(10)
        self._note("sync")


@pytest.fixture
def calls(syncs_in_threads, monkeypatch):
    return Calls(monkeypatch)


async def test_durable_writes_share_a_sync_that_begins_after_them(make, calls):
    io = make()
    calls.may_sync.clear()
    writes = asyncio.gather(*(io.write(at * 512, [bytes(512)], durable=True) for at in range(32)))
    while len(io.durability._waiting) < 31:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    calls.may_sync.set()
    await writes
    assert calls.seen.count("sync") == 2  # the first one does not wait for the others
    assert calls.seen[-1] == "sync"
    assert {call for call in calls.seen if call != "sync"} == {
        ("write", at * 512) for at in range(32)
    }


@pytest.mark.usefixtures("with_range_syncs")
async def test_with_much_dirty_data_a_durable_write_syncs_only_itself(make, calls):
    """It does not wait for a running flush either."""
    io = make()
    assert io.write_now(0, [bytes(LITTLE_BYTES)])
    await io.write(0, [bytes(512)], durable=True)
    assert calls.seen[-1] == "sync"  # still below the threshold
    assert io.write_now(0, [bytes(LITTLE_BYTES)])
    assert io.write_now(0, [bytes(512)])
    calls.may_sync.clear()
    flush = asyncio.create_task(io.flush())
    await asyncio.sleep(0)
    await io.write(1024, [bytes(512)], durable=True)
    assert calls.seen[-1] == ("write and sync", 1024)
    assert not flush.done()
    calls.may_sync.set()
    await flush
    await io.write(2048, [bytes(512)], durable=True)
    assert calls.seen[-1] == "sync"


async def test_after_a_failed_sync_each_write_is_retried_alone(make, calls):
    """Linux may report an error to any sync of the file, so they run one at a time."""
    io = make()

    def fails(call):
        is_first_sync = call == "sync" and calls.seen.count("sync") == 1
        return is_first_sync or calls.seen[-2:] == [("write", 512), "sync"]

    calls.fails = fails
    ends = await asyncio.gather(
        *(io.write(at * 512, [bytes(512)], durable=True) for at in range(4)),
        return_exceptions=True,
    )
    assert [at for at, end in enumerate(ends) if end is not None] == [1]
    assert isinstance(ends[1], StorageError)
    assert calls.seen[-10:].count("sync") == 5  # the write that failed had a second attempt
    with pytest.raises(StorageError, match="flushes fail until"):
        await io.flush()


@pytest.mark.parametrize(
    ("code", "is_permanent"),
    [(errno.EOPNOTSUPP, False), (errno.ENOSPC, False), (errno.EIO, True)],
)
@pytest.mark.usefixtures("with_range_syncs")
async def test_a_failed_range_sync_is_repeated_and_only_an_io_error_is_permanent(
    make, monkeypatch, code, is_permanent
):
    def pwritev(fd, data, offset, flags=0):
        if flags:
            raise OSError(code, os.strerror(code))
        return real_pwritev(fd, data, offset)

    io = make()
    await io.write(0, [bytes(2 * LITTLE_BYTES)])
    replace_call(monkeypatch, "pwritev", pwritev)
    await io.write(0, [b"b" * 512], durable=True)
    assert io.read_blocking(0, 512) == b"b" * 512
    assert (io.durability.failure is not None) == is_permanent


@pytest.mark.usefixtures("with_range_syncs")
async def test_without_dsync_a_durable_write_syncs_the_whole_file(make, calls, monkeypatch):
    hide_calls(monkeypatch, NOWAIT)
    io = make()
    assert io.write_now(0, [bytes(2 * LITTLE_BYTES)])
    await io.write(0, [bytes(512)], durable=True)
    assert calls.seen[1:] == [("write", 0), "sync"]
    calls.fails = lambda call: call == "sync"
    with pytest.raises(StorageError):
        await io.write(0, [bytes(512)], durable=True)
    calls.fails = lambda call: False
    await io.write(0, [bytes(512)], durable=True)
    assert calls.seen[-2:] == [("write", 0), "sync"]


@pytest.mark.usefixtures("syncs_in_threads")
async def test_a_failed_flush_leaves_reads_and_writes_working(make, monkeypatch):
    io = make()

    def fails(fd):
        raise OSError(errno.EIO, "write-back failed")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fdatasync", fails)
        with pytest.raises(StorageError) as caught:
            await io.flush()
    assert caught.value.fault is StorageFault.MEDIUM
    with pytest.raises(StorageError, match="flushes fail until"):
        await io.flush()
    assert io.write_now(0, [b"w" * 512])
    await io.write(512, [b"x" * 512], durable=True)
    into = buffer()
    await io.read(0, into)
    assert into == b"w" * 512


@pytest.mark.usefixtures("syncs_in_threads")
async def test_close_reports_a_failed_flush_and_closes(make, monkeypatch):
    io = make()

    def fails(fd):
        raise OSError(errno.EIO, "write-back failed")

    monkeypatch.setattr(os, "fdatasync", fails)
    with pytest.raises(StorageError):
        await io.close()
    assert not io.read_now(0, buffer())
    await io.close()


async def test_memory_and_read_only_files_have_nothing_to_flush(make, monkeypatch):
    monkeypatch.setattr(os, "fdatasync", lambda fd: pytest.fail("synced"))
    await make(memory=True).flush()
    await make(read_only=True).flush()


# Allocation


async def test_devices_are_punched_in_whole_logical_blocks(make, monkeypatch):
    io, seen = make(allocation_unit_bytes=4096), []

    def allocate(fd, mode, offset_bytes, length_bytes):
        seen.append((offset_bytes, length_bytes))
        os.pwrite(fd, bytes(length_bytes), offset_bytes)
        return True

    monkeypatch.setattr(module, "allocate_mode", allocate)
    await io.punch(512, 12288)
    await io.punch(20480 + 512, 1024)  # no whole block in it
    assert seen == [(4096, 8192)]
    into = buffer(24576)
    await io.read(0, into)
    expected = bytearray(b"a" * 24576)
    expected[512:12800] = bytes(12288)
    expected[20992:22016] = bytes(1024)
    assert into == expected


async def test_failed_punch_is_a_medium_error(make, monkeypatch):
    io = make()

    def fails(fd, mode, offset_bytes, length_bytes):
        ctypes.set_errno(errno.EIO)
        return -1

    monkeypatch.setattr("pyiscsi_target.storage.file.allocation.fallocate", fails)
    with pytest.raises(StorageError, match="/a/disk: allocate at byte 512") as caught:
        await io.punch(512, 512)
    assert caught.value.fault is StorageFault.MEDIUM


async def test_extents_cover_several_ranges_up_to_the_limit(make):
    io = make()
    await io.set_size(4 * LENGTH_BYTES)
    found = await io.extents([(0, 4096), (8192, 8192 + 512), (LENGTH_BYTES - 512, LENGTH_BYTES)], 9)
    assert found == [
        Extent(0, 4096, Provisioning.MAPPED),
        Extent(8192, 512, Provisioning.MAPPED),
        Extent(LENGTH_BYTES - 512, 512, Provisioning.MAPPED),
    ]
    assert await io.extents([(0, 4096), (8192, 8192 + 512)], 1) == found[:1]


async def test_run_of_data_is_scanned_once(make, monkeypatch):
    io = make()
    asked: list[int] = []
    real_lseek = os.lseek

    def lseek(fd, position, whence):
        asked.append(position)
        return real_lseek(fd, position, whence)

    monkeypatch.setattr(os, "lseek", lseek)
    ranges = [(start, start + 512) for start in range(4096, LENGTH_BYTES, 4096)]
    found = await io.extents(ranges, 99)
    assert found == [Extent(start, 512, Provisioning.MAPPED) for start, _ in ranges]
    assert max(asked) < 4096 + 512


async def test_range_beyond_the_end_is_not_a_hole(make):
    """It cannot be read, and must not pass for zeroes."""
    io = make()
    end = LENGTH_BYTES
    assert await io.extents([(end, end + 512)], 9) == [Extent(end, 512, Provisioning.MAPPED)]
    assert await io.extents([(0, end + 512)], 9) == [Extent(0, end + 512, Provisioning.MAPPED)]


async def test_a_read_only_file_reserves_nothing(make):
    with pytest.raises(StorageError) as caught:
        await make(read_only=True).reserve(0, 4096)
    assert caught.value.fault is StorageFault.READ_ONLY


async def test_reserve_fails_when_space_runs_out(make, monkeypatch):
    def full(fd, mode, offset_bytes, length_bytes):
        assert mode == 0x01
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(module, "allocate_mode", full)
    with pytest.raises(StorageError) as caught:
        await make().reserve(0, 4096)
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
