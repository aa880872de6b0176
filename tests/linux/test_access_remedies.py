"""The commands that are suggested when the service has no access to files."""

import os
import sys
from pathlib import Path

import pytest

from pyiscsi_target.linux import access_remedies, mount_table
from pyiscsi_target.linux.debian_service import is_home
from tests.support.system.capabilities import CHOWN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the commands are for Linux")


def test_image_is_not_moved_next_to_a_file_with_the_name_of_its_snapshot(tmp_path, monkeypatch):
    """`mv -n` would leave the snapshot behind, and the image would get another disk's."""
    home, copies = tmp_path / "home", tmp_path / "srv"
    monkeypatch.setattr(access_remedies, "_COPIES", copies)
    for file in (home / "data.vhdx", home / "data@monday.vhdx", copies / "data@monday.vhdx"):
        file.parent.mkdir(exist_ok=True)
        file.touch()
    assert f"specify {copies}/data/data.vhdx " in access_remedies.to_move([home / "data.vhdx"])


def test_chown_names_only_the_files_outside_its_directories(tmp_path):
    directories = [tmp_path / "state", tmp_path / "disks"]
    inside, outside = tmp_path / "disks/data.img", tmp_path / "config.toml"
    for directory in directories:
        directory.mkdir()
    for file in (inside, outside):
        file.touch()
    if outside.stat().st_uid == 0:  # the files of root are never taken recursively
        CHOWN.require()
        for path in (*directories, inside, outside):
            os.chown(path, 1, -1)
    remedy = access_remedies.to_take_over([inside, outside], directories, "service")
    assert remedy.endswith(f"service {directories[0]} {directories[1]} {outside}")


def test_remedy_edits_fstab_if_one_of_its_lines_mounts_the_drive(tmp_path, monkeypatch):
    mount = mount_table.MountEntry(1, "8:17", "/", str(tmp_path), "rw", "exfat", "/dev/sdb1")
    monkeypatch.setattr(access_remedies, "mount_at", lambda path: mount)
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    for point, is_listed in ((tmp_path, True), ("/mnt/other", False)):
        mount_table.FSTAB.write_text(f"/dev/sda1 / ext4 defaults\n/dev/sdb1 {point} exfat nofail\n")
        remedy = access_remedies.to_take_over([tmp_path / "data.img"], [], "service")
        assert ("/etc/fstab" in remedy) == is_listed


def test_both_kinds_of_home_directory_are_recognized():
    paths = [Path("/home/person/data.img"), Path("/root/data.img"), Path("/srv/data.img")]
    assert [is_home(path) for path in paths] == [True, True, False]
