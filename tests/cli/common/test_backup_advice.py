"""No command advises a change of a backup's image, which the guard would refuse."""

import asyncio
import os
import shutil

import pytest

from pyiscsi_target.storage.open import open_image
from tests.support.storage.backups import Lab, flip_bit, run
from tests.support.storage.images import KIB, MIB


@pytest.fixture
def lab(tmp_path):
    """A lab with two VHDX backups, whose images are `parent` and `child`."""
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    (lab.directory / "a.img").write_bytes(b"data" * 16 * KIB)
    for _ in range(2):
        lab.back_up("--format", "vhdx")
    lab.parent, lab.child = (backup / "config.disks/a.vhdx" for backup in lab.backups())
    return lab


def write_to(image):
    """Write to an image as another program would, which gives it a new DataWriteGuid."""

    async def write():
        async with open_image(image, read_only=False) as store:
            await store.write(0, [b"other" * 512])
            await store.flush()

    image.chmod(0o600)
    asyncio.run(write())


def test_changed_parent_is_reported_without_the_advice_to_accept_it(lab):
    write_to(lab.parent)
    folder = "--parent-folder", lab.destination
    for words in (
        ["backups", "verify", lab.destination],
        ["disk", "check", lab.child, *folder],
        ["disk", "info", lab.child, *folder],
    ):
        output = run(*words, status=1)
        assert "DataWriteGuid" in output
        assert "disk repair" not in output
        assert "restore" in output


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["header", "truncation"])
def test_check_advises_a_repair_only_for_a_copy_of_a_backups_image(lab, tmp_path, damage):
    lab.parent.chmod(0o600)
    if damage == "header":
        flip_bit(lab.parent, 64 * KIB + 100)
    else:
        os.truncate(lab.parent, lab.parent.stat().st_size - MIB)
    output = run("disk", "check", lab.parent, status=1)
    assert "disk repair" not in output
    assert f"restore {lab.backups()[0]}" in output
    copy = shutil.copy(lab.parent, tmp_path)
    assert "disk repair" in run("disk", "check", copy, status=1)


@pytest.mark.slow
def test_advice_that_changes_nothing_is_kept(lab):
    assert "--parent-folder" in run("disk", "info", lab.child, status=1)
