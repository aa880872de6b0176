"""The `disk` commands refuse to make an image that would be unusable, and find one that is."""

import os

import pytest

from tests.support.storage.backups import Lab, run


@pytest.fixture
def lab(tmp_path, monkeypatch):
    disks = {"data": {"path": "data.vhdx", "block_size": 4096}, "raw": {"path": "raw.img"}}
    lab = Lab(tmp_path, disks)
    monkeypatch.chdir(lab.directory)
    run("disk", "create", "data.vhdx", "--size", "4MiB", "--sector-size", 4096)
    run("disk", "create", "raw.img", "--size", "1MiB")
    return lab


@pytest.mark.parametrize("parent", ["data", "data.vhdx"])
def test_writable_disk_of_a_stopped_server_gets_no_child(lab, parent):
    assert "detach" in run("disk", "create", "child.vhdx", "--parent", parent, status=1)
    assert not os.path.exists("child.vhdx")


def test_disk_with_large_sectors_is_not_converted_to_vhd(lab):
    assert ".vhdx" in run("disk", "convert", "data", "copy.vhd", status=1)
    assert not os.path.exists("copy.vhd")


def test_truncated_raw_snapshot_fails_the_check(lab):
    run("disk", "snapshot", "monday", "raw")
    run("disk", "check", "raw@monday.img")
    os.chmod("raw@monday.img", 0o600)
    os.truncate("raw@monday.img", 4096)
    assert "truncated" in run("disk", "check", "raw@monday.img", status=1)


def test_clone_has_no_target_unless_one_is_asked_for(lab):
    assert "without a target" in run("disk", "clone", "raw", "test")
    assert "LUN 5" in run("disk", "clone", "raw", "twin", "--lun", 5)
