"""What is assumed about a file system, by its type."""

import os
import tempfile
from functools import cache
from types import SimpleNamespace

import pytest

from pyiscsi_target.linux.mount_table import MountEntry
from pyiscsi_target.storage.file import file_system
from tests.support.system.loop_device import loop_device


@pytest.fixture
def fd():
    """A file on tmpfs, which has no block device."""
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        yield file.fileno()


@pytest.mark.parametrize(
    ("kind", "is_trusted"),
    [
        *((name, True) for name in ("EXT4", "XFS", "BTRFS", "NFS")),
        *((name, False) for name in ("FUSE", "V9FS", "SMB2", "OVERLAY", "unknown")),
    ],
)
def test_only_known_file_systems_sync_ranges(fd, monkeypatch, kind, is_trusted):
    monkeypatch.setattr(file_system, "file_system_type", lambda fd: getattr(file_system, kind, 0))
    assert file_system.syncs_ranges(fd) is is_trusted


def test_a_block_device_syncs_ranges_wherever_its_node_is(tmp_path, monkeypatch):
    monkeypatch.setattr(file_system, "file_system_type", lambda fd: file_system.OVERLAY)
    with loop_device(tmp_path) as device, device.open("rb") as file:
        assert file_system.syncs_ranges(file.fileno())


@pytest.mark.parametrize("name", ["fstatfs64", "fstatfs"], ids=["32-bit glibc", "musl"])
def test_a_large_file_system_is_identified_with_any_c_library(fd, monkeypatch, name):
    functions = {"fstatfs": lambda *_: -1}  # EOVERFLOW
    functions[name] = file_system.c_library().fstatfs
    monkeypatch.setattr(file_system, "c_library", lambda: SimpleNamespace(**functions))
    assert file_system.file_system_type(fd) == file_system.TMPFS


@pytest.mark.parametrize("has_statx", [True, False])
def test_9p_is_recognized_although_it_reports_the_type_of_its_server(fd, monkeypatch, has_statx):
    assert file_system.file_system_type(fd) == file_system.TMPFS
    mount = MountEntry(1, f"0:{os.minor(os.fstat(fd).st_dev)}", "/", "/mnt/c", "rw", "9p", "C:")
    monkeypatch.setattr(file_system, "mount_table", lambda: [mount])
    monkeypatch.setattr(file_system, "_is_9p", cache(file_system._is_9p.__wrapped__))
    if not has_statx:
        monkeypatch.setattr(file_system, "statx", lambda *_: None)
    assert file_system.is_remote(fd)
    assert not file_system.syncs_ranges(fd)
    assert not file_system.reports_holes_reliably(fd)


@pytest.mark.parametrize(
    ("version", "is_trusted"),
    [
        *((it, False) for it in (None, "0.8.3-1ubuntu12", "2.1.13-1", "2.2.1-1")),
        *((it, True) for it in ("2.1.14-1", "2.2.2-0ubuntu9", "2.3.0-1")),
    ],
)
def test_holes_on_zfs_are_trusted_only_in_fixed_versions(
    fd, tmp_path, monkeypatch, version, is_trusted
):
    monkeypatch.setattr(file_system, "file_system_type", lambda fd: file_system.ZFS)
    monkeypatch.setattr(file_system, "_ZFS_VERSION", tmp_path / "version")
    if version:
        (tmp_path / "version").write_text(f"{version}\n")
    assert file_system.reports_holes_reliably(fd) is is_trusted
