"""`backups delete` takes several backups."""

import json

import pytest

from pyiscsi_target.admin.actions.backups.backups import DeleteBackup
from pyiscsi_target.backup.pruning import REMOVING
from tests.support.storage.backups import Lab, run


@pytest.fixture
def lab(tmp_path):
    """A lab with a chain of three backups."""
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    for number in range(3):
        (lab.directory / "a.img").write_bytes(bytes([number + 1]) * 4096)
        lab.back_up("--format", "vhdx")
    return lab


def delete(lab, *words, status=0):
    return run("backups", "delete", lab.config, *words, status=status)


def test_several_backups_are_deleted_and_the_remaining_one_is_intact(lab, monkeypatch):
    monkeypatch.chdir(lab.directory)  # the first backup must not be taken for CONFIG
    first, second, third = lab.backups()
    result = json.loads(run("backups", "delete", first, second, first, "--json"))
    assert result["backups"] == [str(second), str(first)]
    assert lab.backups() == [third]
    run("backups", "verify", lab.destination)


def test_nothing_is_deleted_if_one_argument_is_not_a_backup(lab):
    before = lab.backups()
    delete(lab, *before, lab.destination, status=2)
    assert lab.backups() == before


@pytest.mark.slow
def test_dry_run_reports_the_loss_of_all_copies_and_no_merge_between_them(lab):
    before = lab.backups()
    assert "no good copy" not in delete(lab, *before[:2], "--dry-run")
    preview = delete(lab, *before, "--dry-run")
    assert 'no good copy of disk "a"' in preview
    assert "merged" not in preview
    assert lab.backups() == before


@pytest.mark.slow
def test_failure_reports_the_backups_that_were_already_deleted(lab):
    first, second, third = lab.backups()
    run("disk", "attach", "--config", lab.config, lab.directory / "child.vhdx", "--create",
        "--parent", first / "config.disks/a.vhdx")  # fmt: skip
    output = delete(lab, first, third, status=1)
    assert f"Deleted backup {third}" in output
    assert lab.backups() == [first, second]


@pytest.mark.slow
def test_backup_whose_removal_was_interrupted_may_be_among_them(lab):
    first, second, third = lab.backups()
    (second / REMOVING).touch()
    delete(lab, second, third)
    assert lab.backups() == [first]


def test_api_accepts_one_folder_or_a_list():
    assert DeleteBackup(folder="a").folder == ("a",)
    assert DeleteBackup(folder=["a", "b"]).folder == ("a", "b")
