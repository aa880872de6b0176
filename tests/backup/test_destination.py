"""A backup goes only where it is meant to go, and leaves room for the disks."""

import os
import shutil

import pytest

from pyiscsi_target.backup import destination
from tests.support.storage.backups import Lab, images_in, run
from tests.support.storage.images import GIB, MIB
from tests.support.system.small_file_system import small_file_system

BOTH_RUNS = (("--dry-run",), ())


@pytest.mark.parametrize("text", ["E:\\backups", "me@far:lab", "sftp:far:lab", "~nobody-here/x"])
def test_what_is_not_a_local_path_is_rejected(lab, monkeypatch, text):
    monkeypatch.chdir(lab.directory)
    run("backup", lab.config, text, status=2)
    assert not os.path.lexists(text)


def test_a_quoted_tilde_is_the_home_directory(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    run("backup", lab.config, "~/backups")
    assert len(lab.backups()) == 1


@pytest.mark.slow
def test_an_unmounted_drive_is_noticed(lab, tmp_path):
    with small_file_system(tmp_path) as lab.destination:
        lab.back_up()
    lab.destination.mkdir(exist_ok=True)
    for options in BOTH_RUNS:
        assert "not mounted" in lab.back_up(*options, status=1)
    assert not [*lab.destination.iterdir()]
    run("backups", "forget", lab.config, lab.destination)
    lab.back_up()


def test_even_the_first_backup_checks_fstab(lab, tmp_path, monkeypatch):
    monkeypatch.setattr(destination, "_FSTAB", tmp_path / "fstab")
    (tmp_path / "fstab").write_text(f"LABEL=usb {lab.destination} ext4 nofail 0 0\n")
    assert "nothing is mounted" in lab.back_up(status=1)


def test_a_destination_belongs_to_one_server(lab, tmp_path):
    lab.back_up()
    lab.config = lab.config.rename(lab.config.with_name("moved.toml"))
    lab.back_up()
    (tmp_path / "other").mkdir()
    other = Lab(tmp_path / "other")
    other.destination = lab.destination
    for options in BOTH_RUNS:
        assert "backups of another server" in other.back_up(*options, status=1)


def test_a_dry_run_checks_the_destination_and_writes_nothing(lab):
    assert "a raw backup" in lab.back_up("--dry-run")
    assert not lab.destination.exists()
    with destination.locked(lab.destination):
        for options in BOTH_RUNS:
            assert "another command" in lab.back_up(*options, status=1)
    lab.destination = lab.destination / "missing" / "below"
    for options in BOTH_RUNS:
        lab.back_up(*options, status=1)


@pytest.mark.slow
def test_a_backup_next_to_the_disks_leaves_a_reserve(tmp_path):
    with small_file_system(tmp_path, size_bytes=64 * MIB) as mounted:
        lab = Lab(mounted)
        (lab.directory / "a.img").unlink()
        size = shutil.disk_usage(mounted).free // 2 // MIB * MIB - MIB  # a copy would just fit
        (lab.directory / "a.img").write_bytes(b"data" * (size // 4))
        assert "must stay free" in lab.back_up(status=1)
        assert [one.name for one in lab.destination.iterdir()] == [".lock"]


@pytest.mark.slow
def test_a_disk_that_is_too_large_for_a_raw_image(tmp_path):
    small = {"path": "small.img", "size": MIB}
    lab = Lab(tmp_path, {"huge": {"path": "huge.vhdx", "size": 20 * 1024 * GIB}, "small": small})
    with lab.serving(), small_file_system(tmp_path) as lab.destination:
        for options in BOTH_RUNS:
            assert "does not fit there; use --format vhdx" in lab.back_up(*options, status=1)
        assert [disk["name"] for disk in lab.listed()[0]["disks"]] == ["small"]


@pytest.mark.slow
def test_a_file_system_without_permissions_gets_a_warning(lab, tmp_path):
    with small_file_system(tmp_path, "ntfs") as mounted:
        lab.destination = mounted / "backups"
        for _ in range(2):
            assert "can read the CHAP secrets" in lab.back_up("--format", "vhdx", "--keep", 1)
        assert "can read" in run("restore", lab.destination, mounted / "new", "--yes")
        assert images_in(mounted / "new") == lab.disks
