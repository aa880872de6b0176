"""A bad sector in a backup is damage of its file alone, unlike a drive that has gone."""

import errno
import shutil
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.actions.backups import backups as verifying
from pyiscsi_target.backup.checksums import NO_DATA, checksum_file, pack_record, read_records
from pyiscsi_target.backup.manifest import DISKS, MANIFESTS, VERIFICATION
from pyiscsi_target.storage.base import StorageError
from tests.support.storage.backups import run
from tests.support.storage.bad_sectors import add_bad_sectors
from tests.support.storage.images import MIB
from tests.support.storage.losses import Loss


@pytest.fixture
def lab(tmp_path):
    return Loss(tmp_path)


def test_only_the_records_in_a_bad_sector_are_lost(tmp_path, monkeypatch):
    image, digests = tmp_path / "a.img", b"d" * len(NO_DATA)
    checksum_file(image).write_bytes(b"".join(pack_record(block, digests) for block in range(4)))
    add_bad_sectors(monkeypatch, checksum_file(image), start=1536, end=2048)
    assert [block for block, _ in read_records(image, 4 * MIB)] == [0, 2, 3]
    add_bad_sectors(monkeypatch, checksum_file(image), number=errno.EHOSTDOWN)
    with pytest.raises(StorageError):
        [*read_records(image, 4 * MIB)]


@pytest.mark.parametrize("names", [[VERIFICATION], MANIFESTS])
def test_bad_sectors_in_an_old_backup_block_no_backup_or_restore(lab, monkeypatch, names):
    run("backups", "verify", lab.destination)
    add_bad_sectors(monkeypatch, *(lab.backups()[0] / name for name in names))
    lab.change("a")
    lab.back_up("--full")
    assert lab.restored() == lab.disks


def test_unreachable_manifests_are_not_damage(lab, monkeypatch):
    manifests = [lab.backups()[0] / name for name in MANIFESTS]
    add_bad_sectors(monkeypatch, *manifests, number=errno.EHOSTDOWN)
    assert "Host is down" in run("backups", "list", lab.destination, status=1)


def test_bad_sector_in_checksums_leaves_the_older_backup_and_the_damaged_one(lab, monkeypatch):
    lab.change("a")
    lab.back_up("--full")
    add_bad_sectors(monkeypatch, lab.backups()[1] / DISKS / "a.img.sums")
    assert lab.restored("--damaged", source=lab.backups()[1], status=1) == lab.disks
    lab.lose("a", "b")
    lab.recover("--copies", "same-time")
    assert lab.data() == lab.backed_up


def test_verify_fails_if_only_an_empty_mount_point_remains(lab, monkeypatch):
    def unmount(*arguments):
        monkeypatch.setattr(verifying, "status_of", lambda path: SimpleNamespace(st_dev=-1))
        return []

    monkeypatch.setattr(verifying, "with_relatives", unmount)
    assert "disappeared" in run("backups", "verify", lab.destination, status=1)


@pytest.mark.parametrize("gone", ["destination", "backup"])
def test_verify_fails_if_the_destination_goes_but_not_if_a_backup_expires(lab, monkeypatch, gone):
    def verify_and_remove(*arguments):
        shutil.rmtree(lab.destination if gone == "destination" else lab.backups()[0])
        return []

    monkeypatch.setattr(verifying, "with_relatives", verify_and_remove)
    output = run("backups", "verify", lab.destination, status=int(gone == "destination"))
    assert ("disappeared" in output) is (gone == "destination")
