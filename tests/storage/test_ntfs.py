"""Hyper-V rejects sparse images, so commands on Linux must not leave holes on NTFS."""

import os
import sys

import pytest

from tests.support.storage.backups import content, read_image, run
from tests.support.storage.images import MIB
from tests.support.system.small_file_system import small_file_system

SPARSE = 0x200


@pytest.mark.slow
def test_created_and_converted_images_are_not_sparse(tmp_path):
    source, data = tmp_path / "source.img", content(1, 4 * MIB)
    source.write_bytes(data)
    with small_file_system(tmp_path, "ntfs", size_bytes=128 * MIB) as drive:
        run("disk", "create", drive / "new.vhdx", "--size", "1GiB")
        run("disk", "convert", source, drive / "copy.vhdx")
        for name in ("new.vhdx", "copy.vhdx"):
            attributes = os.getxattr(drive / name, "system.ntfs_attrib")
            assert not int.from_bytes(attributes, sys.byteorder) & SPARSE
        assert read_image(drive / "copy.vhdx") == data
