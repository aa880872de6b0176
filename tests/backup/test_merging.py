"""A merge frees only the blocks that are known to hold zeroes."""

import pytest

from pyiscsi_target.backup import pruning
from pyiscsi_target.backup.checksums import checksum_file
from tests.support.storage.backups import Lab, content, flip_bit, read_image, run


@pytest.mark.parametrize("offset", [10, -10], ids=["first record", "last record"])
def test_merge_keeps_a_block_whose_record_is_damaged_meanwhile(tmp_path, monkeypatch, offset):
    def damage_and_merge(parent, child, *arguments):
        sums = checksum_file(child.path)
        flip_bit(sums, offset % sums.stat().st_size)
        merge(parent, child, *arguments)

    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    for night in (1, 2):
        (lab.directory / "a.img").write_bytes(content(night))
        lab.back_up("--format", "vhdx")
    old, new = lab.backups()
    merge = pruning.merge
    monkeypatch.setattr(pruning, "merge", damage_and_merge)
    run("backups", "delete", lab.config, old)
    assert lab.backups() == [new]
    assert read_image(new / "config.disks/a.vhdx") == content(2)
