"""Backups and restores on drives that have little room."""

import os
import random

import pytest

from tests.support.storage.backups import Lab, read_image, run
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import fill_up, small_file_system

pytestmark = pytest.mark.slow


def lab_with_data(directory, size_bytes):
    """Return a lab whose raw disk "a" is full of data."""
    lab = Lab(directory, {"a": {"path": "a.img"}})
    lab.disks["a"] = bytearray()
    change(lab, 0, random.Random(1).randbytes(size_bytes))
    return lab


def change(lab, offset, data):
    """Change disk "a" while no server is running."""
    lab.disks["a"][offset : offset + len(data)] = data
    (lab.directory / "a.img").write_bytes(lab.disks["a"])


@pytest.mark.parametrize("kind", ["raw", "vhdx"])
def test_lowering_keep_makes_room_in_a_full_destination(tmp_path, kind):
    lab, source = lab_with_data(tmp_path, 6 * MIB), random.Random(2)
    with small_file_system(tmp_path) as mounted:
        lab.destination = mounted / "backups"
        for night in range(4):  # each night changes another range, so only the base has room
            change(lab, night * MIB, source.randbytes(MIB))
            lab.back_up("--format", kind)
        fill_up(mounted)
        assert "A lower --keep" in lab.back_up("--keep", 4, status=1)
        assert len(lab.backups()) == 4
        lab.back_up("--keep", 1)
        assert len(lab.backups()) == 1
        assert lab.restored() == lab.disks


def test_the_oldest_vhdx_backup_can_be_deleted_from_a_full_destination(tmp_path):
    lab = lab_with_data(tmp_path, 6 * MIB)
    with small_file_system(tmp_path) as mounted:
        lab.destination = mounted / "backups"
        for night in range(3):
            change(lab, night * MIB, random.Random(night + 2).randbytes(2 * MIB))
            lab.back_up("--format", "vhdx")
        fill_up(mounted)
        oldest, middle, _ = lab.backups()
        for options in (["--dry-run"], []):
            assert "space" in run("backups", "delete", lab.config, middle, *options, status=1)
        run("backups", "delete", lab.config, oldest)
        run("backups", "verify", lab.destination)
        assert lab.restored() == lab.disks


def test_a_restore_over_a_snapshot_writes_only_the_differences(tmp_path):
    data = random.Random(1).randbytes(24 * MIB)
    with small_file_system(tmp_path) as mounted:
        lab = Lab(mounted, {"a": {"path": "a.vhdx"}})
        lab.destination, image = tmp_path / "backups", lab.directory / "a.vhdx"
        (tmp_path / "a.img").write_bytes(data)
        run("disk", "convert", tmp_path / "a.img", image)
        lab.back_up()
        with lab.serving():
            run("disk", "snapshot", "before", "a", "--config", lab.config)
            lab.write("a", MIB, b"new." * 1024)
            run("backups", "restore", lab.config, lab.destination, "a", "--force")
        assert read_image(image) == data


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files for another user")
def test_images_that_root_creates_belong_to_the_user_of_the_server(lab):
    for path in (lab.directory, *lab.directory.rglob("*")):
        os.chown(path, 1234, 1235)
    lab.back_up()
    for words in (("snapshot", "one", "a"), ("restore", "one", "a")):
        run("disk", *words, "--config", lab.config)
    (lab.directory / "b.img").unlink()
    run("backups", "restore", lab.config, lab.destination, "b")
    images = [*lab.directory.rglob("*.img")]
    assert len(images) == 3
    assert {(path.stat().st_uid, path.stat().st_gid) for path in images} == {(1234, 1235)}
