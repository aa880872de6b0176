import os

from pyiscsi_target.linux.mount_table import MountEntry, mount_table


def test_unusual_mount_points_and_sources_are_parsed(tmp_path):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_bytes(
        b"30 1 8:1 /a\\134b /mnt/my\\040disks rw,noatime shared:1 master:2 - ext4 /dev/sda1 rw\n"
        b"31 1 0:40 / /mnt/\xff\r\x0c\xe2\x80\xa8 ro - tmpfs  rw\n"
    )
    unusual = os.fsdecode(b"/mnt/\xff\r\x0c\xe2\x80\xa8")
    assert mount_table(tmp_path) == [
        MountEntry(30, "8:1", "/a\\b", "/mnt/my disks", "rw,noatime", "ext4", "/dev/sda1", "rw"),
        MountEntry(31, "0:40", "/", unusual, "ro", "tmpfs", "", "rw"),
    ]


def test_a_system_without_proc_has_no_mounts(tmp_path):
    assert mount_table(tmp_path) == []
