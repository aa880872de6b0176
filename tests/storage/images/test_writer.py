"""The commands that write new images share one space plan."""

import os
import shutil

import pytest

from pyiscsi_target.admin.jobs.backup_client import server_reserves
from pyiscsi_target.config.load import load_config
from tests.support.storage.backups import Lab, read_image, run
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import small_file_system

pytestmark = pytest.mark.slow


@pytest.fixture
def drive(tmp_path):
    with small_file_system(tmp_path) as mounted:
        yield mounted


def leave_free(drive, free_bytes):
    (drive / "filler").write_bytes(b"f" * (shutil.disk_usage(drive).free - free_bytes))


def test_images_that_do_not_fit_leave_nothing_but_zeroes_need_no_space(drive, tmp_path):
    source, before = tmp_path / "source.img", sorted(drive.iterdir())
    source.write_bytes(b"x" * 56 * MIB)
    for words in (
        ("convert", source, drive / "a.vhdx"),
        ("convert", source, drive / "a.img", "--kind=fixed"),
        ("create", drive / "a.vhd", "--size=1GiB", "--kind=fixed"),
    ):
        assert "not enough space" in run("disk", *words, status=1)
        assert sorted(drive.iterdir()) == before
    source.write_bytes(bytes(56 * MIB))
    run("disk", "convert", source, drive / "a.img")


def test_a_dry_run_predicts_whether_a_restored_file_fits(drive, tmp_path):
    data = (b"x" * (MIB // 2) + bytes(MIB // 2)) * 16
    lab = Lab(drive, {"a": {"path": "a.img"}})
    lab.destination, image = tmp_path / "backups", lab.directory / "a.img"
    image.write_bytes(data)
    os.truncate(image, 2 * len(data))  # a fully allocated disk would be restored as a fixed one
    lab.back_up()
    image.unlink()
    restore = ("backups", "restore", lab.config, lab.destination, "a")
    leave_free(drive, 6 * MIB)
    for options in (["--dry-run"], []):
        assert "it needs 8 MiB" in run(*restore, *options, status=1)
    assert not list(lab.directory.glob("*a.img*"))
    (drive / "filler").unlink()
    leave_free(drive, 10 * MIB)
    run(*restore)
    assert read_image(image) == data + bytes(len(data))


def test_only_a_running_server_has_reserves(drive, tmp_path):
    lab = Lab(drive, {"a": {"path": "a.img"}})
    (lab.directory / "a.img").write_bytes(bytes(MIB))
    config, elsewhere = load_config(lab.config), tmp_path / "new.img"
    assert server_reserves(config, elsewhere) == {}
    with lab.serving():
        reserves = server_reserves(config, elsewhere)
    assert reserves == {drive.stat().st_dev: shutil.disk_usage(drive).total // 10}
