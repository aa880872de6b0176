"""Clones and reserves on an imitation of ZFS. `kernel/test_shares.py` tests the real one."""

import errno
import fcntl
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from pyiscsi_target.backup.output_file import OutputFile
from pyiscsi_target.linux.mount_table import MountEntry
from pyiscsi_target.storage import space
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file import file_system, new_file
from pyiscsi_target.storage.file.engine import copy_range
from pyiscsi_target.storage.file.temporary import has_reflinks
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.store_copies import copy
from tests.support.system.capabilities import HOLES

SIZE = 8192
OLD, NEW, ZEROES = b"o" * SIZE, b"n" * SIZE, bytes(SIZE)


class Zfs:
    """Clones ignore a file's pending frees, and fail while it has pending writes."""

    def __init__(self):
        self.clones = 0
        self.errors = {}  # for "wait" and "clone"
        self._pending = {}  # by inode: the content that a clone gets, or None if it fails
        self._lseek, self._ioctl = os.lseek, fcntl.ioctl

    def change(self, path, content):
        self._pending[path.stat().st_ino] = path.read_bytes() if content == ZEROES else None
        path.write_bytes(content)

    def lseek(self, fd, offset, whence):
        if whence in (os.SEEK_HOLE, os.SEEK_DATA):
            self._fail("wait")
            self._pending.pop(os.fstat(fd).st_ino, None)
        return self._lseek(fd, offset, whence)

    def ioctl(self, fd, request, *arguments):
        if request != new_file._FICLONE:
            return self._ioctl(fd, request, *arguments)
        return self.copy_file_range(arguments[0], fd, SIZE, 0, 0)

    def copy_file_range(self, source, target, length, start, to):
        self._fail("clone")
        content = self._pending.get(os.fstat(source).st_ino, os.pread(source, SIZE, 0))
        if content is None:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.clones += 1
        return os.pwrite(target, content[start : start + length], to)

    def _fail(self, step):
        if number := self.errors.get(step):
            raise OSError(number, os.strerror(number))


@pytest.fixture
def zfs(tmp_path, monkeypatch):
    HOLES.require()
    zfs = Zfs()
    for module in (file_system, new_file, copy_range):
        monkeypatch.setattr(module, "file_system_type", lambda fd: file_system.ZFS)
    for name, value in (("_ZFS_VERSION", "2.3.2-2\n"), ("_ZFS_SEEK_WAITS", "1\n")):
        (tmp_path / name).write_text(value)
        monkeypatch.setattr(file_system, name, tmp_path / name)
    monkeypatch.setattr(os, "lseek", zfs.lseek)
    monkeypatch.setattr(fcntl, "ioctl", zfs.ioctl)
    monkeypatch.setattr(copy_range, "kernel_copies", zfs)
    monkeypatch.setattr(snapshots, "COPY_LIMIT_BYTES", 1)
    return zfs


@pytest.fixture
def image(tmp_path):
    (tmp_path / "data.img").write_bytes(OLD)
    return tmp_path / "data.img"


async def test_offloaded_copy_is_not_cloned(zfs, image):
    image.write_bytes(NEW + OLD)
    async with open_image(image, read_only=False) as disk:
        await copy(disk, 0, disk, SIZE, SIZE)
    assert image.read_bytes() == NEW + NEW
    assert not zfs.clones


@pytest.mark.parametrize("content", [ZEROES, NEW], ids=["unmap", "write"])
def test_snapshot_and_backup_are_clones_with_the_pending_changes(zfs, image, content):
    zfs.change(image, content)
    assert snapshots.take_snapshot(image, "one").path.read_bytes() == content
    image.write_bytes(OLD)
    zfs.change(image, content)
    with OutputFile(image.with_name("backup"), SpacePlan(image, "the backup")) as backup:
        backup.clone(image)
    assert backup.path.read_bytes() == content
    assert zfs.clones == 2


@pytest.mark.usefixtures("zfs")
def test_large_and_scheduled_raw_snapshots_are_allowed(image):
    snapshots.require_takeable(image, "one", is_served=True)
    assert snapshots.why_unschedulable(image) is None


@pytest.mark.parametrize("reason", ["version", "parameter", "no sysfs", "cloning is off"])
def test_other_zfs_copies_within_the_size_limit(zfs, image, reason):
    if reason == "version":
        file_system._ZFS_VERSION.write_text("2.2.1-1\n")
    elif reason == "parameter":
        file_system._ZFS_SEEK_WAITS.write_text("0\n")
    elif reason == "no sysfs":
        file_system._ZFS_SEEK_WAITS.unlink()
    else:
        zfs.errors["clone"] = errno.EOPNOTSUPP
    assert not has_reflinks(image.parent)
    with pytest.raises(StorageError, match="too much to copy"):
        snapshots.require_takeable(image, "one", is_served=True)
    zfs.change(image, NEW)
    assert snapshots.take_snapshot(image, "one").path.read_bytes() == NEW
    assert not zfs.clones


@pytest.mark.parametrize("step", ["wait", "clone"])
@pytest.mark.parametrize("number", [errno.EINVAL, errno.EAGAIN])
def test_snapshot_fails_instead_of_making_an_unchecked_copy(zfs, image, step, number):
    zfs.errors[step] = number
    with pytest.raises(StorageError):
        snapshots.take_snapshot(image, "one")
    assert not [*image.parent.glob("*@one*")]


def test_other_file_system_copies_if_it_cannot_search_for_holes(zfs, image, monkeypatch):
    monkeypatch.setattr(new_file, "file_system_type", lambda fd: file_system.TMPFS)
    zfs.errors["wait"] = errno.EINVAL
    assert snapshots.take_snapshot(image, "one").path.read_bytes() == OLD
    assert not zfs.clones


@pytest.mark.parametrize(
    ("dataset", "free", "disks_free", "spare", "spare_for_merge"),
    [
        pytest.param("tank/backups", 120, 120, 20, 60, id="same pool"),
        pytest.param("tank", 120, 120, 20, 60, id="root of the pool"),
        pytest.param("tank2/backups", 120, 120, 120, 120, id="other pool"),
        pytest.param("tank/backups", 50, 900, 50, 50, id="quota on the destination"),
        pytest.param("tank/backups", 900, 50, 800, 800, id="quota on the disks"),
        pytest.param("tank/backups", 120, 190, 90, 90, id="reservation for the disks"),
    ],
)
def test_reserve_applies_within_the_pool(
    monkeypatch, dataset, free, disks_free, spare, spare_for_merge
):
    destination = SimpleNamespace(stat=lambda: SimpleNamespace(st_dev=os.makedev(0, 301)))
    mounts = [
        MountEntry(1, "0:300", "/", "/disks", "rw", "zfs", "tank/lab/disks"),
        MountEntry(2, "0:301", "/", "/backups", "rw", "zfs", dataset),
    ]

    def disk_usage(path):
        return SimpleNamespace(total=1000, free=disks_free if path == "/disks" else free)

    with monkeypatch.context() as patch:
        patch.setattr(space, "mount_table", lambda: mounts)
        patch.setattr(shutil, "disk_usage", disk_usage)
        patch.setattr(SpacePlan, "_directory", lambda plan: destination)
        plan = SpacePlan(Path("/backups"), "the backup", {os.makedev(0, 300): 100})
        assert plan.spare_bytes() == spare
        assert plan.temporary().spare_bytes() == spare_for_merge
