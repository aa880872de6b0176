"""Backups go only to a valid destination, and leave free space for the disks."""

import os
import shutil
import stat
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from pyiscsi_target.admin.last_backups.results import load_results
from pyiscsi_target.backup import destination
from pyiscsi_target.backup.output_file import FileSystem
from pyiscsi_target.cli.backups import backups
from pyiscsi_target.disks.identity.document import IdentityRecord, changing_records
from pyiscsi_target.linux import mount_table
from pyiscsi_target.state.store import StateReader, StateStore
from tests.support.storage.backups import Lab, images_in, run
from tests.support.storage.images import GIB, MIB
from tests.support.storage.losses import EmptySetup
from tests.support.system.small_file_system import small_file_system

BOTH_RUNS = (("--dry-run",), ())


@pytest.mark.parametrize("text", ["E:\\backups", "me@far:lab", "sftp:far:lab", "~nobody-here"])
def test_destination_that_is_not_a_local_path_is_rejected(lab, monkeypatch, text):
    monkeypatch.chdir(lab.directory)
    run("backup", lab.config, text, status=2)
    assert not os.path.lexists(text)
    os.mkdir(text)  # as an older version did
    assert destination.local_directory(text) == lab.directory / text


@pytest.mark.parametrize("word", [*backups.commands, "\N{EN DASH}keep", "\N{EM DASH}dry-run"])
def test_a_command_or_a_pasted_option_is_not_a_destination(lab, monkeypatch, word):
    monkeypatch.chdir(lab.directory)
    for arguments in ((word,), (lab.config, word), (word, lab.config)):
        assert f'"./{word}"' in run("backup", *arguments, status=2)
    assert not os.path.lexists(word)


def test_a_pasted_option_gets_a_hint_wherever_it_is(lab, monkeypatch):
    monkeypatch.chdir(lab.directory)
    assert '"--keep"' in lab.back_up("\N{EN DASH}keep", 7, status=2)
    assert '"--dry-run"' in run("restore", ".", "\N{EM DASH}dry-run", "--yes", status=2)


@pytest.mark.slow
def test_a_destination_may_be_named_like_a_command_if_it_is_a_path_or_exists(lab, monkeypatch):
    monkeypatch.chdir(lab.directory)
    run("backup", lab.config, "./list")
    run("backup", lab.config, "list")
    assert len(destination.backups_in(lab.directory / "list")) == 2


@pytest.mark.parametrize("text", ["nightly-03:00:00", "2026-12-24T03:00"])
def test_a_time_of_day_is_not_a_remote_location(text):
    assert destination.local_directory(text) == Path(text).absolute()


@pytest.mark.slow
def test_an_unrelated_file_does_not_turn_a_destination_into_a_backup(lab):
    lab.destination.mkdir()
    (lab.destination / "backup.json").write_text('{"job": "nightly"}')
    lab.back_up()
    assert [backup["status"] for backup in lab.listed()] == ["ok"]
    run("backup", lab.config, lab.backups()[0], status=2)


@pytest.mark.slow
def test_a_destination_without_a_recorded_mount_point_may_be_empty(lab):
    """c9a2225 recorded none, and a job may move each backup away afterwards."""
    with closing(StateStore(lab.state_dir)) as store:
        store.save("backups", {"folder": str(lab.destination), "error": None, "times_s": [1.0]})
    assert "no longer there" in lab.back_up()
    recorded = load_results(StateReader(lab.state_dir))[str(lab.destination)]
    assert recorded.mount_point == destination.mount_point(lab.destination)


def test_a_network_file_system_that_hides_its_holes_accepts_a_thin_raw_image(tmp_path):
    """sshfs derives the allocated size of a file from its length."""
    size_bytes = shutil.disk_usage(tmp_path).total + GIB
    local = replace(FileSystem.probe(tmp_path), has_holes=False, is_remote=False)
    assert not local.fits_raw(size_bytes, 0)
    assert replace(local, is_remote=True).fits_raw(size_bytes, 0)


@pytest.mark.slow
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
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    (tmp_path / "fstab").write_text(f"LABEL=usb {lab.destination} ext4 nofail 0 0\n")
    assert "nothing is mounted" in lab.back_up(status=1)


@pytest.mark.slow
def test_a_destination_belongs_to_one_server(lab, tmp_path):
    lab.back_up()
    lab.config = lab.config.rename(lab.config.with_name("moved.toml"))
    lab.back_up()
    (tmp_path / "other").mkdir()
    other = Lab(tmp_path / "other")
    other.destination = lab.destination
    for options in BOTH_RUNS:
        assert "backups of another server" in other.back_up(*options, status=1)


def test_empty_server_is_advised_to_restore_the_server_of_its_destination(lab, tmp_path):
    lab.back_up()
    (tmp_path / "new").mkdir()
    config = EmptySetup({}).write(tmp_path / "new")
    warning = run("schedule", "add", config, "nightly", lab.destination)
    assert "restore-identity" not in warning
    assert f"backups restore-server {config} {lab.destination}" in warning


def test_copy_with_an_added_disk_is_not_advised_to_take_the_identity_of_its_original(lab):
    lab.back_up()
    lab.config = lab.config.rename(lab.config.with_name("copy.toml"))
    run("disk", "new-identity", "--all", "--config", lab.config)
    with closing(StateStore(lab.state_dir)) as store, changing_records(store) as records:
        records["added"] = IdentityRecord(seed="1")
    assert "for this copy" in lab.back_up("--dry-run", status=1)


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
def test_disk_too_large_for_a_raw_image_is_skipped_with_an_error(tmp_path):
    small = {"path": "small.img", "size": MIB}
    lab = Lab(tmp_path, {"huge": {"path": "huge.vhdx", "size": 20 * 1024 * GIB}, "small": small})
    with lab.serving(), small_file_system(tmp_path) as lab.destination:
        for options in BOTH_RUNS:
            assert 'does not fit there; choose the format "vhdx"' in lab.back_up(*options, status=1)
        assert [disk["name"] for disk in lab.listed()[0]["disks"]] == ["small"]


@pytest.mark.slow
def test_a_file_system_without_permissions_gets_a_warning(lab, tmp_path):
    with small_file_system(tmp_path, "ntfs") as mounted:
        lab.destination = mounted / "backups"
        for _ in range(2):
            assert "can read the CHAP secrets" in lab.back_up("--format", "vhdx", "--keep", 1)
        assert "can read" in run("restore", lab.destination, mounted / "new", "--yes")
        assert images_in(mounted / "new") == lab.disks


@pytest.mark.slow
def test_vhdx_images_on_ntfs_are_not_sparse(tmp_path):
    """Windows refuses to mount an image with FILE_ATTRIBUTE_SPARSE_FILE."""
    lab = Lab(tmp_path, {"a": {"path": "a.img", "size": 4 * MIB}})
    lab.disks = {"a": bytearray(4 * MIB)}
    with small_file_system(tmp_path, "ntfs", size_bytes=128 * MIB) as mounted, lab.serving():
        lab.destination = mounted / "backups"
        for night in range(3):  # a full image, a differencing one, and a merge that adds a block
            lab.write("a", night * MIB + 65536, b"new." * 128)
            lab.back_up("--format", "vhdx", "--keep", 2)
            for image in lab.destination.rglob("*.vhdx"):
                attributes = os.getxattr(image, "system.ntfs_attrib_be")
                assert not int.from_bytes(attributes) & stat.FILE_ATTRIBUTE_SPARSE_FILE, image
        assert lab.restored() == lab.disks


def test_directory_named_like_a_home_counts_only_if_that_home_lacks_the_path(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    for parent in ("~", "home"):
        (tmp_path / parent / "vault").mkdir(parents=True)
        assert destination.local_directory("~/vault") == tmp_path / parent / "vault"
