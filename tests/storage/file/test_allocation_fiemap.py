"""FIEMAP results, from real files and from a fake ioctl."""

import errno
import os
from collections.abc import Callable

import pytest

from pyiscsi_target.storage.file import allocation
from pyiscsi_target.storage.file.allocation import (
    PUNCH,
    ZERO,
    allocate_mode,
    can_anchor,
    has_fiemap,
    unwritten_runs,
)

KIB = 1024
SIZE_BYTES = 1 << 20


@pytest.fixture
def fd(tmp_path):
    opened = os.open(tmp_path / "disk.img", os.O_RDWR | os.O_CREAT)
    os.ftruncate(opened, SIZE_BYTES)
    yield opened
    os.close(opened)


def test_unwritten_runs_follow_zero_write_and_punch(fd, tmp_path):
    if not can_anchor(fd, tmp_path):
        pytest.skip("needs a file system that can preallocate")
    assert list(unwritten_runs(fd, 0, SIZE_BYTES)) == []
    allocate_mode(fd, ZERO, 64 * KIB, 128 * KIB)
    assert list(unwritten_runs(fd, 0, SIZE_BYTES)) == [(64 * KIB, 192 * KIB)]
    assert list(unwritten_runs(fd, 96 * KIB, 100 * KIB)) == [(96 * KIB, 100 * KIB)]
    os.pwrite(fd, b"w" * 64 * KIB, 96 * KIB)
    os.fsync(fd)
    expected = [(64 * KIB, 96 * KIB), (160 * KIB, 192 * KIB)]
    assert list(unwritten_runs(fd, 0, SIZE_BYTES)) == expected
    allocate_mode(fd, PUNCH, 0, 128 * KIB)
    assert list(unwritten_runs(fd, 0, SIZE_BYTES)) == [(160 * KIB, 192 * KIB)]


def test_runs_beyond_one_fiemap_call_are_found(fd, tmp_path):
    if not can_anchor(fd, tmp_path):
        pytest.skip("needs a file system that can preallocate")
    count = 2 * allocation._EXTENTS_PER_CALL + 3
    for index in range(count):
        allocate_mode(fd, ZERO, index * 64 * KIB, 32 * KIB)
    found = list(unwritten_runs(fd, 0, count * 64 * KIB))
    assert found == [(at * 64 * KIB, at * 64 * KIB + 32 * KIB) for at in range(count)]


class FakeFcntl:
    """A file system with these (offset, length, flags) extents, or an error."""

    def __init__(self, extents, code=0):
        self.extents = extents
        self.code = code

    def ioctl(self, fd, request, answer, mutate):
        assert (request, mutate) == (0xC020660B, True)
        if self.code:
            raise OSError(self.code, os.strerror(self.code))
        start, length, _, _, count, _ = allocation._HEADER.unpack_from(answer)
        found = [
            extent
            for extent in self.extents
            if extent[0] < start + length and extent[0] + extent[1] > start
        ][:count]
        allocation._HEADER.pack_into(answer, 0, start, length, 0, len(found), count, 0)
        for index, (offset, size, flags) in enumerate(found):
            allocation._EXTENT.pack_into(answer, 32 + 56 * index, offset, 0, size, flags)
        return 0


Fake = Callable[..., None]


@pytest.fixture
def fake(monkeypatch):
    def use(*args):
        monkeypatch.setattr(allocation, "fcntl", FakeFcntl(*args))

    return use


def test_structure_sizes_match_the_kernel():
    assert (allocation._HEADER.size, allocation._EXTENT.size) == (32, 56)


UNWRITTEN = allocation.EXTENT_UNWRITTEN


@pytest.mark.parametrize(
    "flags",
    [
        0,
        UNWRITTEN | allocation.EXTENT_SHARED,
        UNWRITTEN | allocation.EXTENT_DELALLOC,
        UNWRITTEN | allocation.EXTENT_UNKNOWN,
    ],
)
def test_only_unshared_unwritten_extents_count(fake, flags):
    fake([(0, 4096, flags), (4096, 4096, UNWRITTEN), (8192, 4096, flags)])
    assert list(unwritten_runs(0, 0, 1 << 20)) == [(4096, 8192)]


def test_adjacent_extents_are_merged_into_one_run(fake):
    fake([(at, 4096, UNWRITTEN) for at in (0, 4096, 8192, 16384, 20480)])
    assert list(unwritten_runs(0, 0, 1 << 20)) == [(0, 12288), (16384, 24576)]


def test_search_stops_at_the_last_extent_flag(fake):
    fake([(0, 4096, UNWRITTEN | allocation.EXTENT_LAST), (4096, 4096, UNWRITTEN)])
    assert list(unwritten_runs(0, 512, 1 << 20)) == [(512, 4096)]


@pytest.mark.parametrize(
    "extents",
    [[(4096, 0, UNWRITTEN)], [(0, 512, UNWRITTEN)], [(1 << 30, 512, UNWRITTEN)]],
    ids=["empty", "before", "behind"],
)
def test_invalid_fiemap_result_ends_the_search(monkeypatch, extents):
    monkeypatch.setattr(allocation, "_fiemap", lambda *_: extents)
    assert list(unwritten_runs(0, 4096, 1 << 20)) == []


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL])
def test_unsupported_fiemap_disables_anchoring(fake, fd, tmp_path, code):
    fake([], code)
    assert not has_fiemap(fd)
    assert not can_anchor(fd, tmp_path)


def test_missing_fcntl_disables_anchoring(monkeypatch, fd, tmp_path):
    monkeypatch.setattr(allocation, "fcntl", None)
    assert not has_fiemap(fd)
    assert not can_anchor(fd, tmp_path)


def test_other_fiemap_errors_are_raised(fake):
    fake([], errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        list(unwritten_runs(0, 0, 4096))
    with pytest.raises(OSError, match="Input/output"):
        has_fiemap(0)
