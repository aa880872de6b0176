"""A restore salvages whatever a damaged VHDX chain still contains."""

import os
import random
import shutil

import pytest

from pyiscsi_target.backup.restore import salvage
from tests.support.storage.backups import SIZE, Lab, content, damage, flip_bit, read_image, run
from tests.support.storage.images import KIB, MIB

METADATA, BAT = 2 * MIB, 3 * MIB
METADATA_ITEMS = METADATA + 64 * KIB


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    """A full image of one disk and two differencing ones."""
    lab = Lab(tmp_path_factory.mktemp("chain"), {"a": {"path": "a.img"}})
    lab.disks = {"a": content(1)}
    for night, offset in enumerate((0, MIB + 64 * KIB, 2 * MIB + 64 * KIB)):
        lab.disks["a"][offset : offset + 5] = b"day %d" % night
        (lab.directory / "a.img").write_bytes(lab.disks["a"])
        lab.back_up("--format", "vhdx")
    return lab


@pytest.fixture
def lab(chain, tmp_path):
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    lab.disks = {"a": chain.disks["a"].copy()}
    shutil.copytree(chain.destination, lab.destination)
    shutil.copytree(chain.directory, lab.directory, dirs_exist_ok=True)
    return lab


def image_of(lab, night):
    path = lab.backups()[night] / "config.disks" / "a.vhdx"
    path.chmod(0o600)
    return path


def overwrite(path, offset, data):
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def bitmap_of(path):
    entry = path.read_bytes()[BAT + 4096 * 8 :][:8]
    return int.from_bytes(entry, "little") // MIB * MIB


DAMAGE = {
    "BAT state": (0, lambda path: flip_bit(path, BAT)),
    "BAT offset beyond the file": (0, lambda path: flip_bit(path, BAT + 8 * 3 + 4)),
    "metadata of a child": (1, lambda path: flip_bit(path, METADATA)),
    "BAT reserved bit": (1, lambda path: flip_bit(path, BAT + 9)),
    "BAT offset of another block": (0, lambda path: overwrite(path, BAT + 2, b"\x50")),
    "whole BAT": (0, lambda path: overwrite(path, BAT, bytes(4096))),
    "everything but the data": (1, lambda path: overwrite(path, 0, b"\xff" * 4 * MIB)),
    "disk size": (2, lambda path: flip_bit(path, METADATA_ITEMS + 9)),
    "parent locator": (2, lambda path: flip_bit(path, METADATA_ITEMS + 200)),
    "sector bitmap": (1, lambda path: overwrite(path, bitmap_of(path), bytes(4096))),
    "truncated sector bitmap": (2, lambda path: os.truncate(path, bitmap_of(path))),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGE)
def test_damaged_structure_loses_no_data(lab, name):
    night, apply = DAMAGE[name]
    apply(image_of(lab, night))
    assert lab.restored() == lab.disks
    assert lab.listed()[0]["status"] == "damaged"  # so the next backup does not build on it


def test_truncated_image_loses_only_the_missing_part(lab):
    full = image_of(lab, 0)
    os.truncate(full, full.stat().st_size - MIB)
    assert lab.restored(status=1) is None
    lab.disks["a"][3 * MIB :] = bytes(SIZE - 3 * MIB)
    assert lab.restored("--damaged", status=1) == lab.disks
    assert f"at bytes {3 * MIB + 16 * KIB}-{SIZE - 1}" in lab.output


def test_a_disk_is_restored_in_place_from_a_damaged_chain(lab):
    flip_bit(image_of(lab, 0), METADATA)
    (lab.directory / "a.img").write_bytes(b"x" * SIZE)
    run("backups", "restore", lab.config, lab.destination, "a")
    assert read_image(lab.directory / "a.img") == lab.disks["a"]


@pytest.mark.slow
def test_a_disk_is_not_overwritten_if_no_data_is_left(lab):
    for night in range(3):
        image_of(lab, night).unlink()
    run("backups", "restore", lab.config, lab.destination, "a", "--damaged", status=1)
    assert read_image(lab.directory / "a.img") == lab.disks["a"]


def test_damage_that_a_chain_shares_is_read_only_once(lab, monkeypatch):
    damage(image_of(lab, 0), lab.disks["a"][70_000:][:32])
    read_image, reads = salvage.read_image, []
    monkeypatch.setattr(
        salvage, "read_image", lambda *arguments: reads.append(1) or read_image(*arguments)
    )
    run("backups", "restore", lab.config, lab.destination, "a", status=1)
    assert len(reads) == 1


@pytest.mark.slow
def test_flipped_bits_in_structures_lose_no_data(lab):
    source = random.Random(51)
    ranges = (0, 8), (METADATA, 224), (METADATA_ITEMS, 400), (BAT, 40), (BAT + 4096 * 8, 8)
    for _ in range(20):
        path, (start, length) = image_of(lab, source.randrange(3)), source.choice(ranges)
        offset = start + source.randrange(length)
        byte = path.read_bytes()[offset]
        overwrite(path, offset, bytes([byte ^ 1 << source.randrange(8)]))
        assert lab.restored(source=lab.backups()[-1]) == lab.disks, (path, offset)
        overwrite(path, offset, bytes([byte]))
