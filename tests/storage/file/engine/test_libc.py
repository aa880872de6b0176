"""The I/O engine on a Python whose `os` lacks the RWF flags and some system calls."""

import errno
import os

import pytest

from pyiscsi_target.storage.file.engine import (
    buffered_reads,
    calls,
    copy_range,
    direct_io,
    inline,
    libc,
)
from pyiscsi_target.storage.file.engine.late_completions import LateCompletions
from tests.support.storage.cold_file import PAGE, cold_file
from tests.support.storage.submitted import submit_read, submit_write
from tests.support.system.capabilities import COPY_FILE_RANGE, needs

BEYOND_32_BITS = 5 << 30


@pytest.fixture
def portable_python(monkeypatch):
    """Make `os` behave as in conda-forge's Python, and choose the calls again."""

    def without_flags(call):
        def checked(fd, buffers, offset_bytes, flags=0):
            if flags:
                raise NotImplementedError("flags unavailable on this platform")
            return call(fd, buffers, offset_bytes)

        return checked

    for name in ("RWF_NOWAIT", "RWF_DSYNC", "copy_file_range", "memfd_create"):
        monkeypatch.delattr(os, name, raising=False)
    for name in ("preadv", "pwritev"):
        monkeypatch.setattr(os, name, without_flags(getattr(os, name)))
    for module in (buffered_reads, calls, direct_io, inline):
        monkeypatch.setattr(module, "flagged_io", libc._provider("RWF_NOWAIT", "preadv2"))
    copies = libc._provider("copy_file_range", "copy_file_range")
    monkeypatch.setattr(copy_range, "kernel_copies", copies)
    memory_files = libc._provider("memfd_create", "memfd_create")
    monkeypatch.setattr("pyiscsi_target.storage.open.memory_files", memory_files)


async def test_ram_disk_stays_in_memory(portable_python, opener):
    store = opener("ram:", PAGE)
    assert store.describe_route().name == "memory"
    await store.close()


def test_children_do_not_inherit_a_ram_disk():
    with open(libc.Libc().memfd_create("disk"), "rb") as file:
        assert not os.get_inheritable(file.fileno())


@pytest.mark.slow
@pytest.mark.parametrize("in_thread", [False, True])
async def test_direct_route_is_kept(portable_python, direct_file, monkeypatch, in_thread):
    monkeypatch.setattr(LateCompletions, "prefers_thread", lambda self: in_thread)
    await submit_write(direct_file, PAGE, b"b" * PAGE, durable=True)
    assert await submit_read(direct_file, PAGE - 1, 2) == b"ab"
    into = memoryview(bytearray(2))
    assert direct_file.read_now(PAGE - 1, into)
    assert into == b"ab"
    route = direct_file.describe_route()
    assert (route.name, route.fallbacks) == ("direct", [])


@needs(COPY_FILE_RANGE)
def test_calls_pass_large_offsets_flags_and_errors(portable_python, tmp_path):
    with (tmp_path / "disk.img").open("w+b") as file:
        fd = file.fileno()
        durable = calls.VectoredCalls().write_durably
        assert durable(fd, [b"ab", memoryview(b"-cd")[1:]], BEYOND_32_BITS) == 4
        assert durable(fd, [b"e"], BEYOND_32_BITS + 4) == 1
        assert copy_range.copy_range(fd, fd, BEYOND_32_BITS, 2 * BEYOND_32_BITS, 5) == 5
        assert os.pread(fd, 9, 2 * BEYOND_32_BITS) == b"abcde"
        unknown_flag = 1 << 30
        for call in (calls.flagged_io.preadv, calls.flagged_io.pwritev):
            with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
                call(fd, [bytearray(1)], 0, unknown_flag)


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("linux_version", lambda: (4, 12), "Linux 4.13"),
        ("flagged_io", os, "this build of Python"),
        ("_HAS_DSYNC", False, "pwritev2"),
    ],
)
@pytest.mark.usefixtures("recent_kernel")
async def test_route_reports_why_direct_io_is_missing(
    portable_python, tmp_path, monkeypatch, name, value, cause
):
    monkeypatch.setattr(calls, name, value)
    file = cold_file(tmp_path, size_bytes=PAGE)
    route = file.describe_route()
    await file.close()
    assert route.name == "buffered"
    assert cause in route.fallbacks[0]
