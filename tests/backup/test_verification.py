"""Damage is detected, affects only the damaged data, and is not inherited by later backups."""

import json
import shutil

import pytest

from pyiscsi_target.backup import manifest, verification
from tests.support.servers.server import ROOT
from tests.support.storage.backups import damage, flip_bit, run
from tests.support.storage.images import KIB, MIB
from tests.support.system.small_file_system import small_file_system

FORMATS = pytest.mark.parametrize(("kind", "suffix"), [("raw", "img"), ("vhdx", "vhdx")])


@pytest.mark.slow
@FORMATS
def test_flipped_bit_damages_only_one_chunk_of_one_disk(lab, kind, suffix):
    lab.back_up("--format", kind)
    (backup,) = lab.backups()
    damage(backup / "config.disks" / f"a.{suffix}", lab.disks["a"][2 * MIB :][:32])
    output = run("backups", "verify", backup, status=1)
    assert f'disk "a" is damaged: 16 KiB at bytes {2 * MIB}-{2 * MIB + 16 * KIB - 1}\n' in output
    assert '"b"' not in output
    assert lab.listed()[0]["status"] == "damaged"
    assert lab.restored(status=1) == {"b": lab.disks["b"]}
    lab.disks["a"][2 * MIB] ^= 4
    assert lab.restored("--damaged", status=1) == lab.disks


@pytest.mark.slow
def test_damage_is_found_although_the_cache_has_the_intact_data(lab, tmp_path):
    with small_file_system(tmp_path) as drive:
        lab.destination = drive / "backups"
        lab.back_up("--format", "raw")
        image = lab.backups()[0] / "config.disks/a.img"
        assert image.read_bytes() == lab.disks["a"]  # which caches it
        damage(tmp_path / "ext4.fs", lab.disks["a"][:32])
        assert 'disk "a" is damaged' in run("backups", "verify", lab.destination, status=1)


@pytest.mark.slow
def test_the_newest_intact_backup_is_restored(lab):
    for _ in range(4):
        lab.back_up()
    made = lab.backups()
    for name in manifest.MANIFESTS:
        (made[3] / name).write_text("{}")
    flip_bit(made[2] / "config.disks" / "b.img", MIB)  # in a hole
    assert lab.restored() == lab.disks
    assert "left disabled" in lab.output  # the newest config is unknown
    assert f"{made[3]}/backup.json: is damaged" in lab.output
    assert f"from {made[1]}" in lab.output
    assert f'{made[2]}: skipped, because disk "b" is damaged' in lab.output


@pytest.mark.slow
def test_without_an_intact_backup_the_one_with_most_intact_disks_is_restored(lab):
    for _ in range(2):
        lab.back_up()
    older, newer = lab.backups()
    for image in (older / "config.disks/a.img", *newer.glob("config.disks/*.img")):
        flip_bit(image, 0)
    assert lab.restored(status=1) == {"b": lab.disks["b"]}
    assert f"from {older}" in lab.output


@pytest.mark.slow
def test_backup_restores_although_its_small_files_are_damaged(lab):
    lab.back_up()
    (backup,) = lab.backups()
    with open(backup / "config.toml", "a") as file:
        file.write("# a comment\n")
    shutil.rmtree(backup / "state")
    flip_bit(backup / "backup.json", 200)
    output = run("backups", "verify", backup, status=1)
    assert all(f"{name} has changed" in output for name in ("config.toml", "backup.json"))
    assert lab.restored() == lab.disks
    assert "# a comment" not in (lab.into / "config.toml").read_text()
    assert (lab.into / "state" / "identities.json").exists()


@pytest.mark.slow
def test_a_damaged_checksum_file_affects_one_block(lab):
    lab.back_up()
    flip_bit(lab.backups()[0] / "config.disks" / "a.img.sums", 20)
    output = run("backups", "verify", lab.destination, status=1)
    assert "64 KiB at bytes 0-32767, 65536-98303; its checksum file" in output
    assert lab.restored("--damaged", status=1) == lab.disks


def resealed(path, **changes):
    envelope = json.loads(path.read_text())
    del envelope["sha256"]
    envelope["format"] = changes.pop("format", envelope["format"])
    envelope["content"] |= changes
    return json.dumps({**envelope, "sha256": manifest._digest(envelope)})


def test_a_bad_manifest_gets_a_clear_error(lab, monkeypatch):
    lab.back_up()
    path = lab.backups()[0] / "backup.json"
    path.with_name("backup.json.1").unlink()
    monkeypatch.setattr(manifest, "MAX_MANIFEST_BYTES", MIB)
    disk = {"size_bytes": 512, "was": "a.img"}
    for text, message in (
        (resealed(path, format=99), "newer version"),
        (resealed(path, format=2), "is not a manifest"),
        (resealed(path, disks=[]), '"disks" is missing or wrong'),
        (resealed(path, disks={"../../a": disk}), "is missing or wrong"),
        (resealed(path, files={"config.toml": "", "state/../../x": ""}), "list of files"),
        ("[" * 100_000, "is not a manifest"),
        (" " * (MIB + 1), "is larger than 1 MiB"),
    ):
        path.write_text(text)
        assert lab.restored(status=1) is None
        assert message in lab.output
        assert lab.listed()[0]["status"] == "damaged"


@pytest.mark.slow
def test_a_damaged_parent_starts_a_new_full_image(lab):
    with lab.serving():
        for night in range(3):
            lab.write("a", MIB, bytes([night + 1]) * 4096)
            lab.back_up("--format", "vhdx")
        first, second, _ = lab.backups()
        damage(first / "config.disks" / "a.vhdx", lab.disks["a"][:32])
        run("backups", "verify", lab.config, second, status=1)  # not the newest
        assert "are damaged" in lab.alerts()[0]
        lab.back_up()
    assert [disk["incremental"] for disk in lab.listed()[0]["disks"]] == [False, True]
    assert lab.restored(source=lab.backups()[-1]) == lab.disks


@pytest.mark.slow
def test_damage_that_a_child_has_overwritten_does_not_affect_it(lab):
    lab.back_up("--format", "vhdx")
    first, old = lab.backups()[0], lab.disks["a"][:32]
    with lab.serving():
        lab.write("a", 0, b"new." * 1024)
    lab.back_up()
    damage(first / "config.disks" / "a.vhdx", old)
    run("backups", "verify", lab.destination, status=1)
    assert [backup["status"] for backup in lab.listed()] == ["ok", "damaged"]


@pytest.mark.slow
def test_a_deleted_parent_starts_a_new_full_image(lab):
    for _ in range(2):
        lab.back_up("--format", "vhdx")
    shutil.rmtree(lab.backups()[0])
    assert "is damaged" in lab.back_up()
    assert lab.restored(source=lab.backups()[-1]) == lab.disks


@pytest.mark.slow
def test_reflinks_share_only_what_is_intact(lab, tmp_path):
    with small_file_system(tmp_path, "xfs") as mounted:
        lab.destination = mounted / "backups"
        lab.back_up()
        with lab.serving():
            lab.write("a", MIB, b"new." * 1024)
            lab.write("a", 2 * MIB - 16 * KIB, bytes(32 * KIB))
            assert "16 KiB written; the rest is shared" in lab.back_up()
        assert lab.restored() == lab.disks
        image = lab.backups()[-1] / "config.disks" / "b.img"
        image.chmod(0o600)
        with open(image, "r+b") as file:  # as a writable mount would
            file.write(b"journal")
        assert 'disk "b" is damaged' in lab.back_up()
        assert lab.restored(source=lab.backups()[-1]) == lab.disks


@pytest.mark.exhaustive
def test_a_backup_of_the_first_format_loses_only_its_damaged_disk(lab, tmp_path):
    shutil.unpack_archive(ROOT / "tests/releases/c9a2225/backup.tar.xz", tmp_path / "old")
    backup = next((tmp_path / "old").rglob("backup.json")).parent
    damaged, *others = sorted(backup.glob("config.disks/*"))
    flip_bit(damaged, 0)
    with open(backup / "config.toml", "a") as file:
        file.write("# a comment\n")
    assert lab.restored(source=backup, status=1) == {one.stem: one.read_bytes() for one in others}
    assert f'disk "{damaged.stem}" is damaged' in lab.output


@pytest.mark.slow
def test_the_results_for_all_disks_of_a_backup_are_written_together(lab, monkeypatch):
    lab.back_up()
    written = []
    monkeypatch.setattr(verification, "_RECORD_EVERY_S", float("inf"))
    monkeypatch.setattr(verification, "write_verification", lambda _, one: written.append(one))
    run("backups", "verify", lab.destination)
    assert [[*one.disks] for one in written] == [["a", "b"]]
