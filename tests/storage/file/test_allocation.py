import ctypes
import errno
import os

import pytest

from pyiscsi_target.storage.base import Extent, Provisioning
from pyiscsi_target.storage.file import allocation as holes
from pyiscsi_target.storage.file import file_system
from pyiscsi_target.storage.file.allocation import (
    PUNCH,
    RESERVE,
    ZERO,
    allocate_mode,
    can_anchor,
    can_punch,
    data_runs,
    extents,
)
from pyiscsi_target.storage.file.file_system import is_copy_on_write
from tests.support.system.capabilities import UNNAMED_FILES, needs
from tests.support.system.small_file_system import small_file_system

SIZE_BYTES = 1 << 20
MAPPED, DEALLOCATED, ANCHORED = (
    Provisioning.MAPPED,
    Provisioning.DEALLOCATED,
    Provisioning.ANCHORED,
)


@pytest.fixture
def fd(tmp_path):
    opened = os.open(tmp_path / "disk.img", os.O_RDWR | os.O_CREAT)
    os.pwrite(opened, b"a" * SIZE_BYTES, 0)
    yield opened
    os.close(opened)


class Fallocate:
    """A fake `fallocate` that fails with each of `codes` in turn, and then succeeds."""

    def __init__(self, *codes):
        self.codes = list(codes)
        self.calls: list[tuple[int, int, int]] = []

    def __call__(self, fd, mode, offset_bytes, length_bytes):
        self.calls.append((mode, offset_bytes, length_bytes))
        if not self.codes:
            return 0
        ctypes.set_errno(self.codes.pop(0))
        return -1


def fake_fallocate(monkeypatch, *codes):
    made = Fallocate(*codes)
    monkeypatch.setattr(holes, "fallocate", made)
    return made


def test_punch_and_zero_keep_the_file_size(fd, monkeypatch):
    seen = fake_fallocate(monkeypatch)
    assert allocate_mode(fd, PUNCH, 512, 1024)
    assert allocate_mode(fd, ZERO, 512, 1024)
    assert seen.calls == [(0x03, 512, 1024), (0x11, 512, 1024)]


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL])
def test_unsupported_mode_returns_false(fd, monkeypatch, code):
    fake_fallocate(monkeypatch, code)
    assert not allocate_mode(fd, PUNCH, 0, 512)


def test_missing_fallocate_returns_false(fd, monkeypatch):
    monkeypatch.setattr(holes, "fallocate", None)
    assert not allocate_mode(fd, PUNCH, 0, 512)
    assert not can_punch(fd, SIZE_BYTES)


def test_interrupted_call_is_retried(fd, monkeypatch):
    seen = fake_fallocate(monkeypatch, errno.EINTR, errno.EINTR)
    assert allocate_mode(fd, PUNCH, 0, 512)
    assert len(seen.calls) == 3


def test_real_failures_are_raised(fd, monkeypatch):
    fake_fallocate(monkeypatch, errno.ENOSPC)
    with pytest.raises(OSError) as caught:  # noqa: PT011
        allocate_mode(fd, ZERO, 0, 512)
    assert caught.value.errno == errno.ENOSPC


@pytest.mark.parametrize("size_bytes", [SIZE_BYTES, SIZE_BYTES - 512])
def test_punch_probe_does_not_change_the_file(fd, size_bytes):
    os.ftruncate(fd, size_bytes)
    can_punch(fd, size_bytes)
    assert os.fstat(fd).st_size == size_bytes
    assert os.pread(fd, size_bytes, 0) == b"a" * size_bytes


@pytest.mark.parametrize("is_share", [False, True])
def test_punch_probe_restores_the_time_except_on_a_share(fd, monkeypatch, is_share):
    monkeypatch.setattr(holes, "is_remote", lambda fd: is_share)
    monkeypatch.setattr(holes, "allocate_mode", lambda fd, *_: os.utime(fd) or True)  # as ext4 does
    os.utime(fd, ns=(1, 10**9))
    assert can_punch(fd, SIZE_BYTES)
    assert (os.fstat(fd).st_mtime_ns == 10**9) is not is_share


def test_read_only_file_is_assumed_to_support_holes(tmp_path, fd):
    reading = os.open(tmp_path / "disk.img", os.O_RDONLY)
    assert can_punch(reading, SIZE_BYTES) is (holes.fallocate is not None)
    os.close(reading)


def test_other_probe_error_means_no_hole_support(fd, monkeypatch):
    fake_fallocate(monkeypatch, errno.EPERM)
    assert not can_punch(fd, SIZE_BYTES)


def test_sparse_file_has_no_data_runs(fd):
    os.ftruncate(fd, 0)
    os.ftruncate(fd, SIZE_BYTES)
    assert list(data_runs(fd, 0, SIZE_BYTES)) in ([], [(0, SIZE_BYTES)])


def test_without_seek_data_everything_is_data(fd, monkeypatch):
    def lseek(fd, position, whence):
        raise OSError(errno.EINVAL, "what is SEEK_DATA?")

    monkeypatch.setattr(os, "lseek", lseek)
    assert list(data_runs(fd, 512, 4096)) == [(512, 4096)]


def test_other_seek_errors_are_raised(fd, monkeypatch):
    def lseek(fd, position, whence):
        raise OSError(errno.EIO, "bad sector")

    monkeypatch.setattr(os, "lseek", lseek)
    with pytest.raises(OSError, match="bad sector"):
        list(data_runs(fd, 512, 4096))


# Anchoring


def test_extents_report_unwritten_space_as_anchored(fd, tmp_path):
    if not can_anchor(fd, tmp_path):
        pytest.skip("needs a file system that can preallocate")
    os.ftruncate(fd, 0)
    os.ftruncate(fd, SIZE_BYTES)
    os.pwrite(fd, b"d" * 65536, 0)
    allocate_mode(fd, ZERO, 131072, 65536)
    assert list(extents(fd, 0, SIZE_BYTES, anchors=True)) == [
        Extent(0, 65536, MAPPED),
        Extent(65536, 65536, DEALLOCATED),
        Extent(131072, 65536, ANCHORED),
        Extent(196608, SIZE_BYTES - 196608, DEALLOCATED),
    ]
    os.pwrite(fd, b"d" * 65536, 131072)  # only in the page cache
    assert list(extents(fd, 131072, 196608, anchors=True)) == [Extent(131072, 65536, MAPPED)]
    assert list(extents(fd, 65536, SIZE_BYTES, anchors=False)) == [
        Extent(65536, 65536, DEALLOCATED),
        Extent(131072, 65536, MAPPED),
        Extent(196608, SIZE_BYTES - 196608, DEALLOCATED),
    ]


def test_reserve_keeps_content_and_size(fd, tmp_path):
    if not can_anchor(fd, tmp_path):
        pytest.skip("needs a file system that can preallocate")
    allocate_mode(fd, PUNCH, 65536, 65536)
    assert allocate_mode(fd, RESERVE, 0, SIZE_BYTES)
    assert os.pread(fd, SIZE_BYTES, 0) == b"a" * 65536 + bytes(65536) + b"a" * (SIZE_BYTES - 131072)
    assert os.fstat(fd).st_size == SIZE_BYTES


def test_anchor_probe_leaves_nothing_behind(fd, tmp_path):
    before = os.listdir(tmp_path), os.fstat(fd).st_mtime_ns
    can_anchor(fd, tmp_path)
    assert (os.listdir(tmp_path), os.fstat(fd).st_mtime_ns) == before


def fake_fiemap(monkeypatch, *runs):
    monkeypatch.setattr(holes, "has_fiemap", lambda fd: True)
    monkeypatch.setattr(holes, "unwritten_runs", lambda *_: iter(runs))


@needs(UNNAMED_FILES)
@pytest.mark.parametrize(
    ("codes", "runs", "anchors"),
    [
        ((), [(0, 65536)], True),
        ((), [], False),
        ((), [(0, 4096)], False),
        ((errno.EOPNOTSUPP,), [(0, 65536)], False),
        ((errno.ENOSPC,), [], True),
        ((errno.EDQUOT,), [], True),
        ((errno.EIO,), [], False),
    ],
    ids=["both", "gives space back", "in part", "writes zeroes", "full", "quota", "broken"],
)
def test_anchoring_needs_zero_range_and_unwritten_extents(
    fd, tmp_path, monkeypatch, codes, runs, anchors
):
    fake_fallocate(monkeypatch, *codes)
    fake_fiemap(monkeypatch, *runs)
    assert can_anchor(fd, tmp_path) is anchors


def test_anchoring_is_off_if_it_cannot_be_probed(fd, tmp_path, monkeypatch):
    fake_fiemap(monkeypatch, (0, 65536))
    assert not can_anchor(fd, tmp_path / "missing")
    monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    assert not can_anchor(fd, tmp_path)


@pytest.mark.slow
def test_btrfs_is_copy_on_write_and_ext4_is_not(fd, tmp_path):
    with small_file_system(tmp_path, "btrfs") as directory, (directory / "x").open("wb") as file:
        assert is_copy_on_write(file.fileno())
    with small_file_system(tmp_path, "ext4") as directory, (directory / "x").open("wb") as file:
        assert not is_copy_on_write(file.fileno())


def test_unknown_file_system_is_not_copy_on_write(fd, monkeypatch):
    monkeypatch.setattr(file_system, "c_library", lambda: None)
    assert not is_copy_on_write(fd)
