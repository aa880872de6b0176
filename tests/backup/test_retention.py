"""`--keep` tells disks apart by identity, and `backups list` explains what it keeps."""

import copy

import pytest

from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.manifest import write_manifest
from pyiscsi_target.util.files import remove_tree
from tests.support.storage.backups import content, run

pytestmark = pytest.mark.slow


def lose_volume(lab):
    """Recreate the disks under their old names, as a container does with an emptied volume."""
    for entry in lab.state_dir.iterdir():
        remove_tree(entry)
    for seed, name in enumerate(lab.disks, start=7):
        lab.disks[name] = content(seed)
        (lab.directory / f"{name}.img").write_bytes(lab.disks[name])


@pytest.mark.parametrize("kind", ["vhdx", pytest.param("raw", marks=pytest.mark.exhaustive)])
def test_recreated_disks_do_not_displace_the_backups_of_the_lost_ones(lab, kind):
    lab.back_up("--format", kind)
    (real,) = lab.backups()
    expected = copy.deepcopy(lab.disks)
    lose_volume(lab)
    assert "removed" not in lab.back_up("--keep", 1, "--dry-run")
    assert "its WWN differs" in lab.back_up("--keep", 1)
    assert not any(disk["incremental"] for disk in lab.listed()[0]["disks"])
    assert "its WWN differs" not in lab.back_up("--keep", 1)
    assert len(lab.backups()) == 2
    assert lab.restored(source=real) == expected


def test_the_last_backups_of_a_removed_disk_are_explained_and_can_be_released(lab):
    forget = "backups", "forget", lab.config, lab.destination, "--disk"
    lab.back_up()
    (old,) = lab.backups()
    assert "still in the config" in run(*forget, "a", status=2)
    lose_volume(lab)
    lab.back_up("--keep", 1)
    run("backups", "restore-identity", lab.config, "--keep-current")
    listed = run("backups", "list", lab.config)
    assert f'{old.name}: Retention keeps the last copies of an earlier disk "a"' in listed
    assert f"backups forget {lab.config} {lab.destination} --disk a`" in listed
    assert old.name in run(*forget, "b", "--dry-run")
    assert old.name in run(*forget, "a")
    lab.back_up("--keep", 1)
    assert old.exists()  # for disk "b"
    run(*forget, "b")
    assert "Retention" not in run("backups", "list", lab.config)
    lab.back_up("--keep", 1)
    assert len(lab.backups()) == 1
    assert lab.restored() == lab.disks


def test_last_backup_of_all_disks_is_kept_while_each_later_one_lacks_a_disk(lab):
    lab.back_up()
    (whole,) = lab.backups()
    for disk in lab.disks:
        lab.back_up("--keep", 1, "--disk", disk)
    assert lab.restored(source=whole) == lab.disks
    lab.back_up("--keep", 1)
    assert len(lab.backups()) == 1


def test_a_backup_that_does_not_record_identities_is_kept(lab):
    for _ in range(2):
        lab.back_up()
    for path in lab.backups():
        manifest = Backup.load(path).manifest
        del manifest.files["state/identities.json"]
        write_manifest(path, manifest)
        (path / "state" / "identities.json").unlink()
    lab.back_up("--keep", 1)
    assert len(lab.backups()) == 3


def test_backups_of_a_config_that_was_never_served_expire(lab):
    lab.state_dir.rmdir()
    for _ in range(2):
        lab.back_up("--keep", 1)
    assert len(lab.backups()) == 1
