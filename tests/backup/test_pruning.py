"""`--keep` and `backups delete` never remove anything that is needed."""

import copy
import itertools
import os
import stat

import pytest

from pyiscsi_target.backup import merging, pruning
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx.disk import VhdxDisk
from tests.support.storage.backups import content, damage, flip_bit, run
from tests.support.storage.images import MIB
from tests.support.storage.libvhdi import read_disk


def change(lab, seed):
    lab.disks["a"][MIB : MIB + 5000] = content(seed)[:5000]
    (lab.directory / "a.img").write_bytes(lab.disks["a"])


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("kind", ["raw", "vhdx"])
def test_bad_nights_do_not_displace_the_good_copies_of_a_disk(lab, kind):
    lab.back_up("--format", kind)
    (good,) = lab.backups()
    expected = copy.deepcopy(lab.disks)
    (lab.directory / "b.img").unlink()
    for night in range(3):
        change(lab, night)
        assert 'disk "b" is missing' in lab.back_up("--keep", 1, status=1)
    assert len(lab.backups()) == 2
    assert lab.restored() == expected
    assert f"from {good}" in lab.output
    assert lab.restored(source=lab.backups()[-1], status=1) == {"a": lab.disks["a"]}


@pytest.mark.slow
def test_a_damaged_copy_does_not_count(lab):
    for _ in range(2):
        lab.back_up()
    good, damaged = lab.backups()
    flip_bit(damaged / "config.disks" / "a.img", 0)
    run("backups", "verify", lab.destination, status=1)
    assert "removed" not in lab.back_up("--keep", 2, "--dry-run")
    lab.back_up("--keep", 2)
    assert good in lab.backups()


def test_an_image_that_is_in_use_stays(lab):
    lab.back_up()
    (first,) = lab.backups()
    image = first / "config.disks" / "a.img"
    with open_image(image, read_only=True):
        assert f"Kept {first}" in lab.back_up("--keep", 1)
    text = lab.config.read_text()
    lab.config.write_text(f'{text}\n[disks.old]\npath = "{image}"\nread_only = true\n')
    assert 'disk "old" of the config uses' in lab.back_up("--keep", 1, "--disk", "a", "--disk", "b")
    lab.config.write_text(text)
    lab.back_up("--keep", 1)
    assert len(lab.backups()) == 1


@pytest.mark.slow
def test_vhdx_chains_are_merged_and_other_tools_can_read_them(lab):
    expected = []
    for night in range(4):
        if night == 3:
            lab.disks["a"][2 * MIB : 3 * MIB] = bytes(MIB)
            lab.disks["a"][:20_000] = bytes(20_000)
        change(lab, night)
        lab.back_up("--keep", 3, *(["--format", "vhdx"] if night == 0 else []))
        expected.append(copy.deepcopy(lab.disks))
    chain = [backup / "config.disks" / "a.vhdx" for backup in reversed(lab.backups())]
    assert {stat.S_IMODE(image.stat().st_mode) for image in chain} == {0o400}
    for age in range(3):
        assert read_disk(*chain[age:]).content == expected[-1 - age]["a"]
    run("backups", "delete", lab.config, lab.backups()[1])
    assert [lab.restored(source=one) for one in lab.backups()] == [expected[1], expected[3]]


@pytest.mark.slow
def test_a_damaged_child_is_not_merged_into_its_good_parent(lab):
    lab.back_up("--format", "vhdx")
    expected = copy.deepcopy(lab.disks)
    change(lab, 7)
    lab.back_up()
    parent, child = lab.backups()
    damage(child / "config.disks" / "a.vhdx", lab.disks["a"][MIB:][:32])
    assert "depends on it" in run("backups", "delete", lab.config, parent, status=1)
    (child / "verified.json").unlink()
    assert 'disk "a" is damaged' in lab.back_up("--keep", 2)
    assert lab.restored(source=parent) == expected
    assert lab.restored(source=lab.backups()[-1]) == lab.disks


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("step", ["seal", "adopt", "flush", "write_now", "remove_tree"])
def test_a_merge_survives_a_crash(lab, monkeypatch, step):
    lab.back_up("--format", "vhdx")
    change(lab, 1)
    lab.disks["a"][:100] = b"x" * 100
    change(lab, 2)
    if (pid := os.fork()) == 0:
        try:
            owner = next(one for one in (merging, pruning, VhdxDisk) if hasattr(one, step))
            real, calls = getattr(owner, step), itertools.count(step != "write_now")
            monkeypatch.setattr(owner, step, lambda *a: os._exit(9) if next(calls) else real(*a))
            lab.back_up("--keep", 1)
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 9
    assert len(lab.listed()) == 1
    run("backups", "verify", lab.destination)
    assert lab.restored() == lab.disks
    change(lab, 3)
    lab.back_up("--keep", 2)
    assert len(lab.backups()) == 2
    run("backups", "verify", lab.destination)
    assert lab.restored() == lab.disks
