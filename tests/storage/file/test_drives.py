"""Which file systems share a drive, and how long a job's flushes may therefore take."""

import os
import sys

import pytest

from pyiscsi_target.linux.mount_table import MountEntry
from pyiscsi_target.storage import space
from pyiscsi_target.storage.file import drives
from pyiscsi_target.storage.flush_batch import FLUSH_S, SEPARATE_FLUSH_S
from pyiscsi_target.storage.space import SpacePlan

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's device numbers")

BLOCK_DEVICES = {
    "4000:1": "sda/sda1",
    "4000:2": "sda/sda2",
    "4000:17": "sdb/sdb1",
    "4001:0": "dm-0",
}
OTHER_MOUNTS = {"0:40": "zfs", "0:41": "zfs", "0:42": "nfs4", "0:43": "btrfs"}


def number_of(name):
    return os.makedev(*map(int, name.split(":")))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Two drives with partitions, a logical volume on sda2, and mounts without a device."""
    (tmp_path / "block").mkdir()
    for name, directory in BLOCK_DEVICES.items():
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / "block" / name).symlink_to(tmp_path / directory)
        if "/" in directory:
            (tmp_path / directory / "partition").touch()
    (tmp_path / "dm-0/slaves").mkdir()
    (tmp_path / "dm-0/slaves/sda2").symlink_to(tmp_path / "sda/sda2")
    mounts = [MountEntry(1, name, "/", "/", "", kind, "") for name, kind in OTHER_MOUNTS.items()]
    monkeypatch.setattr(drives, "_SYSFS", tmp_path / "block")
    monkeypatch.setattr(drives, "mount_table", lambda: mounts)


@pytest.mark.parametrize(
    ("first", "second", "is_shared"),
    [
        ("4000:1", "4000:2", True),
        ("4000:1", "4001:0", True),
        ("0:40", "0:41", True),
        ("0:43", "0:44", True),  # a subvolume
        ("4000:1", "4000:17", False),
        ("4001:0", "4000:17", False),
        ("4000:1", "0:42", False),
        ("0:40", "0:42", False),
    ],
)
def test_file_systems_on_one_drive_are_recognized(machine, first, second, is_shared):
    common = drives.drives_below(number_of(first)) & drives.drives_below(number_of(second))
    assert bool(common) == is_shared


@pytest.mark.parametrize(
    ("served", "flush_s"),
    [(["4000:17"], SEPARATE_FLUSH_S), (["4000:17", "4000:2"], FLUSH_S), ([], FLUSH_S)],
)
def test_flushes_are_longer_only_on_a_drive_that_is_known_to_have_no_disk(
    machine, tmp_path, monkeypatch, served, flush_s
):
    def with_destination_on_sda1(number):
        return drives.drives_below(
            number_of("4000:1") if number == tmp_path.stat().st_dev else number
        )

    monkeypatch.setattr(space, "drives_below", with_destination_on_sda1)
    plan = SpacePlan(tmp_path, "the backup", {number_of(name): 0 for name in served})
    assert plan.flush_s() == plan.temporary().flush_s() == flush_s
