"""New VHDs, as QEMU and libvhdi see them."""

import json
from uuid import uuid4

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.formats import VHD_DYNAMIC_MAX_BYTES
from pyiscsi_target.storage.vhd.create import ParentOfNew, new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import DiskType, Footer
from pyiscsi_target.storage.vhd.layout import read_layout
from tests.support.storage.vhd_files import put
from tests.support.system.process import run_tool

MIB = 1 << 20


@pytest.mark.parametrize(
    ("new", "size_bytes"),
    [
        (new_fixed(512), 512),
        (new_fixed(1 << 40), 1 << 40),
        (new_dynamic(5 * MIB + 512, 512 << 10), 5 * MIB + 512),
        (new_dynamic(VHD_DYNAMIC_MAX_BYTES), VHD_DYNAMIC_MAX_BYTES),
    ],
)
def test_qemu_sees_the_size(tmp_path, new, size_bytes):
    path = put(tmp_path / "disk.vhd", new)
    done = run_tool(["qemu-img", "info", "-f", "vpc", "--output=json", path])
    assert json.loads(done.stdout)["virtual-size"] == size_bytes


def test_new_child_records_its_parent(tmp_path):
    paths = ParentPaths((".\\p.vhd",), ("/somewhere/p.vhd",))
    footer = Footer(unique_id=uuid4().bytes, time_stamp=77)
    parent = ParentOfNew("p.vhd", footer, paths)
    raw = put(tmp_path / "c.vhd", new_dynamic(9 * MIB, parent=parent)).read_bytes()
    layout = read_layout(lambda offset, length: raw[offset : offset + length], len(raw), "c.vhd")
    assert layout.footer.disk_type == DiskType.DIFFERENCING
    assert layout.header.parent_identity == footer.identity
    assert layout.header.parent_name == "p.vhd"
    assert layout.parent_paths == ParentPaths((".\\p.vhd",), ("/somewhere/p.vhd", "p.vhd"))
    assert list(layout.table) == [0xFFFFFFFF] * 5
    assert layout.copy_intact
    assert layout.footer_offset == len(raw) - 512 >= layout.used_end_bytes()


@pytest.mark.parametrize(
    ("size_bytes", "block_bytes"),
    [
        (0, 2 * MIB),
        (513, 2 * MIB),
        (VHD_DYNAMIC_MAX_BYTES + 512, 2 * MIB),
        (MIB, 3 * MIB),
        (MIB, 256 << 10),
        (MIB, 512 * MIB),
    ],
)
def test_invalid_size_or_block_size_is_rejected(size_bytes, block_bytes):
    with pytest.raises(StorageError):
        new_dynamic(size_bytes, block_bytes)


def test_new_disks_have_different_ids():
    assert new_fixed(MIB) != new_fixed(MIB)
