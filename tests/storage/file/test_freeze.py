import asyncio
import errno
import math
import os
import subprocess
from contextlib import ExitStack

import pytest

from pyiscsi_target.storage.file import file_system
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.file.freeze import io_uring_probe as io_uring
from pyiscsi_target.storage.file.freeze import probe as freeze
from pyiscsi_target.storage.file.freeze.hints import FreezeHints
from pyiscsi_target.storage.file.freeze.probe import freeze_probe
from tests.support.system.small_file_system import frozen, small_file_system

LENGTH_BYTES = 64 * 1024


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def mounted(request, tmp_path):
    with small_file_system(tmp_path, request.param) as directory:
        yield directory


def file_in(directory):
    path = directory / "disk.img"
    path.write_bytes(b"a" * LENGTH_BYTES)
    return os.open(path, os.O_RDWR)


def refuse(*arguments):
    """A replacement for `io_uring_probe` where the system calls are denied."""
    raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))


@pytest.fixture(params=["io_uring", "access_time"])
def method(request, monkeypatch):
    """How the probe queries the kernel."""
    if request.param == "access_time":
        monkeypatch.setattr(freeze, "io_uring_probe", refuse)
    return str(request.param)


def probe_of(fd, method):
    if method == "io_uring":
        try:
            with ExitStack() as opened:
                io_uring.io_uring_probe(fd, -1, opened)
        except OSError:
            pytest.skip("needs io_uring")
    probe = freeze_probe(fd)
    assert probe is not None
    return probe


@pytest.mark.slow
def test_probe_detects_a_frozen_file_system(mounted, method):
    fd = file_in(mounted)
    probe = probe_of(fd, method)
    for _ in range(3):
        assert probe.may_write()
        assert probe.may_write()
        with frozen(mounted):
            assert not probe.may_write()
            assert not probe.may_write()
        assert probe.may_write()
    assert os.pread(fd, LENGTH_BYTES + 1, 0) == b"a" * LENGTH_BYTES
    probe.close()
    assert not probe.may_write()
    os.close(fd)


@pytest.mark.slow
def test_probe_can_be_created_while_frozen(mounted):
    fd = file_in(mounted)
    probe_of(fd, "io_uring").close()
    with frozen(mounted):
        probe = probe_of(fd, "io_uring")
        assert not probe.may_write()
    assert probe.may_write()
    probe.close()
    os.close(fd)


@pytest.mark.slow
def test_each_probe_reports_its_own_file_system(tmp_path, method):
    with small_file_system(tmp_path) as one, small_file_system(tmp_path, "xfs") as other:
        fds = file_in(one), file_in(other)
        probes = [probe_of(fd, method) for fd in fds]
        with frozen(one):
            assert [probe.may_write() for probe in probes] == [False, True]
        assert [probe.may_write() for probe in probes] == [True, True]
        for probe, fd in zip(probes, fds, strict=True):
            probe.close()
            os.close(fd)


@pytest.mark.slow
async def test_frozen_writes_wait_in_threads_and_reads_continue(mounted, method):
    fd = file_in(mounted)
    probe_of(fd, method).close()
    io = FileIo(fd, "disk")
    into = memoryview(bytearray(512))
    assert io.write_now(0, [b"b" * 512])
    with frozen(mounted):
        assert not io.write_now(0, [b"c" * 512])
        waiting = [asyncio.create_task(io.write(at, [b"c" * 512])) for at in range(0, 8192, 512)]
        await asyncio.sleep(0)
        assert io.read_now(0, into)
        assert into == b"b" * 512
        closing = asyncio.create_task(io.close())
        for _ in range(100):
            await asyncio.sleep(0)
        assert not closing.done()
        assert not any(write.done() for write in waiting)
    await asyncio.gather(*waiting)
    await closing
    assert (mounted / "disk.img").read_bytes()[:8192] == b"c" * 8192


@pytest.mark.slow
async def test_writes_are_inline_again_after_a_thaw(mounted, method):
    fd = file_in(mounted)
    probe_of(fd, method).close()
    io = FileIo(fd, "disk")
    with frozen(mounted):
        waiting = asyncio.create_task(io.write(0, [b"c" * 512]))
        await asyncio.sleep(0.1)  # long enough to mark a disk as slow
    await waiting
    assert io.write_now(0, [b"d" * 512])
    await io.close()


@pytest.mark.slow
def test_undetectable_freeze_is_logged_once(mounted, monkeypatch, caplog):
    monkeypatch.setattr(freeze, "io_uring_probe", refuse)
    subprocess.run(["mount", "-o", "remount,noatime", str(mounted)], check=True)
    caplog.set_level("INFO")
    for _ in range(2):
        io = FileIo(file_in(mounted), "disk")
        assert io.write_now(0, [b"b" * 512])
        io.close_blocking()
    (message,) = (record.getMessage() for record in caplog.records)
    assert message.startswith(f"{mounted}: freezing this file system")
    assert "(access times are not updated)" in message


@pytest.mark.parametrize("kind", [0x6969, 0xFF534D42, 0xFE534D42, 0x65735546])
async def test_remote_files_are_read_and_written_in_threads(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(file_system, "file_system_type", lambda fd: kind)
    io = FileIo(file_in(tmp_path), "disk")
    into = memoryview(bytearray(512))
    assert not io.write_now(0, [b"b" * 512])
    assert not io.read_now(0, into)
    await io.write(0, [b"b" * 512])
    await io.read(0, into)
    assert into == b"b" * 512
    await io.close()


@pytest.mark.slow(after=2)
def test_probe_result_is_cached_until_the_root_is_opened(mounted, monkeypatch):
    now_s, asked = 1000.0, 0

    def ask():
        nonlocal asked
        asked += 1
        return True

    openings = FreezeHints()
    folder = mounted / "disks"
    folder.mkdir()
    fd = file_in(folder)
    assert openings.watch(fd)
    monkeypatch.setattr(freeze, "_hints", openings)
    monkeypatch.setattr(freeze, "monotonic", lambda: now_s)
    monkeypatch.setattr(freeze, "io_uring_probe", lambda *arguments: ask)
    probe = freeze_probe(fd)
    may_write = probe.may_write
    assert may_write()
    assert may_write()
    assert asked == 1
    now_s += 1.5 * freeze.TRUST_S
    os.listdir(mounted)
    assert not may_write()  # the freeze may begin at any moment
    now_s += freeze.IMMINENT_S - freeze.TRUST_S
    assert not may_write()
    assert asked == 1
    now_s += 2 * freeze.TRUST_S
    for count in range(2, 5):
        assert may_write()
        assert asked == count
    now_s += freeze.RECENT_S
    assert may_write()
    assert may_write()
    assert asked == 5
    os.close(fd)


@pytest.mark.slow(after=4)
@pytest.mark.parametrize("opened", [".", "disks"])
def test_opening_a_directory_hints_at_a_freeze_but_a_file_does_not(mounted, opened):
    """`fsfreeze` accepts any directory, but only the root and its children are watched."""
    openings = FreezeHints()
    folder = mounted / "disks"
    folder.mkdir()
    fd = file_in(folder)
    assert openings.watch(fd)
    (mounted / "file").write_bytes(b"")
    assert openings.elapsed_s(0.0) == math.inf
    os.listdir(mounted / opened)
    assert openings.elapsed_s(1.0) == 0
    os.close(fd)


@pytest.mark.slow(after=2)
def test_opening_a_system_directory_is_not_a_hint(mounted):
    openings = FreezeHints()
    folder = mounted / "tmp"
    folder.mkdir()
    fd = file_in(folder)
    assert openings.watch(fd)
    openings._of_system = 1  # the first watch
    os.listdir(folder)
    assert openings.elapsed_s(0.0) == math.inf
    os.listdir(mounted)
    assert openings.elapsed_s(1.0) == 0
    os.close(fd)


@pytest.mark.slow(after=2)
def test_a_file_in_the_root_is_not_watched(mounted):
    """A watch would slow down all its I/O, so it is probed before every write instead."""
    fd = file_in(mounted)
    assert not FreezeHints().watch(fd)
    os.close(fd)


@pytest.mark.slow(after=1)
def test_bind_mounted_directory_is_not_watched(mounted):
    """A container gets only a directory, and the root is opened outside it."""
    folder = mounted / "given" / "disks"
    folder.mkdir(parents=True)
    given = mounted.with_name("a folder")
    given.mkdir()
    subprocess.run(["mount", "--bind", str(folder.parent), str(given)], check=True)
    try:
        fd = file_in(given / folder.name)
        assert not FreezeHints().watch(fd)
        os.close(fd)
    finally:
        subprocess.run(["umount", "--lazy", str(given)], check=True)


@pytest.mark.slow
def test_an_overlay_is_not_watched(tmp_path):
    """It is the underlying file system that gets frozen."""
    with small_file_system(tmp_path) as mounted:
        lower, upper, work, overlay = folders = [mounted / name for name in "luwo"]
        for folder in folders:
            folder.mkdir()
        options = f"lowerdir={lower},upperdir={upper},workdir={work}"
        command = ["mount", "-t", "overlay", "-o", options, "overlay", str(overlay)]
        if subprocess.run(command, capture_output=True).returncode:
            pytest.skip("needs overlayfs")
        try:
            disks = overlay / "disks"
            disks.mkdir()
            fd = file_in(disks)
            assert not FreezeHints().watch(fd)
            probe = freeze_probe(fd)
            assert probe is not None
            assert probe.may_write()
            with frozen(mounted):
                assert not probe.may_write()
            probe.close()
            os.close(fd)
        finally:
            subprocess.run(["umount", "--lazy", str(overlay)], check=True)


def test_mount_point_with_special_characters_is_watched(tmp_path):
    parent = tmp_path / "a b\tc\\d\u00e9"
    parent.mkdir()
    with small_file_system(parent) as mounted:
        folder = mounted / "disks"
        folder.mkdir()
        fd = file_in(folder)
        openings = FreezeHints()
        assert openings.watch(fd)
        os.listdir(mounted)
        assert openings.elapsed_s(0.0) == 0
        os.close(fd)
