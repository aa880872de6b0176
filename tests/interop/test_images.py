"""Images of other tools in this server, and images of this server in other tools."""

from pathlib import Path

import pytest

from tests.support.frontends.disk_commands import done
from tests.support.servers.server import Setup
from tests.support.storage.images import MIB, random_image
from tests.support.storage.libvhdi import read_disk
from tests.support.system.process import run_tool
from tests.support.system.qemu import QemuDisk, compare, qemu_io, upload

SIZE = 12 * MIB
QEMU_NAME = {".vhd": "vpc", ".vhdx": "vhdx"}
BY_QEMU = {
    "dynamic.vhd": "subformat=dynamic,force_size=on",
    "rounded.vhd": "subformat=dynamic,force_size=off",
    "fixed.vhd": "subformat=fixed,force_size=on",
    "rounded-fixed.vhd": "subformat=fixed,force_size=off",
    "dynamic.vhdx": "subformat=dynamic",
    "fixed.vhdx": "subformat=fixed",
    "small-blocks.vhdx": "subformat=dynamic,block_size=1M",
    "large-blocks.vhdx": "subformat=dynamic,block_size=64M",
}
OURS = {
    "dynamic.vhd": (),
    "fixed.vhd": ("--kind", "fixed"),
    "half-blocks.vhd": ("--block-size", "512K"),
    "dynamic.vhdx": (),
    "fixed.vhdx": ("--kind", "fixed"),
    "small-blocks.vhdx": ("--block-size", "1M"),
}


@pytest.mark.slow
def test_images_by_qemu_are_served(tmp_path, serve):
    raw = random_image(tmp_path / "raw.img", SIZE, holes=True)
    for name, options in BY_QEMU.items():
        image = tmp_path / name
        kind = QEMU_NAME[image.suffix]
        run_tool(["qemu-img", "convert", "-O", kind, "-o", options, "-f", "raw", raw, image])
    disks = {name.replace(".", "-"): {"path": tmp_path / name} for name in BY_QEMU}
    server = serve(Setup(disks))
    for lun in range(len(BY_QEMU)):
        where = QemuDisk(server.url(lun))
        compare(raw, where)  # the disk may be larger, with zeroes at the end
        qemu_io(where, ["write -P 9 5M 3M", "write -z 1M 4M", "read -P 9 5M 3M"])
    server.process.stop()
    expected = tmp_path / "expected.img"
    expected.write_bytes(raw.read_bytes())
    run_tool(["qemu-io", "-f", "raw", "-c", "write -P 9 5M 3M", "-c", "write -z 1M 4M", expected])
    for name in BY_QEMU:
        kind = QEMU_NAME[Path(name).suffix]
        run_tool(["qemu-img", "compare", "-f", kind, "-F", "raw", tmp_path / name, expected])


def test_qemu_reads_our_images_after_writing_them_through_the_server(tmp_path, serve):
    raw = random_image(tmp_path / "raw.img", SIZE, holes=True)
    for name, options in OURS.items():
        done("create", tmp_path / name, "--size", SIZE, *options)
    disks = {name.replace(".", "-"): {"path": tmp_path / name} for name in OURS}
    server = serve(Setup(disks))
    for lun in range(len(OURS)):
        upload(raw, QemuDisk(server.url(lun)))
        compare(raw, QemuDisk(server.url(lun)))
    server.process.stop()
    for name in OURS:
        image = tmp_path / name
        kind = QEMU_NAME[image.suffix]
        if kind == "vhdx":  # QEMU has no check for VHDs
            run_tool(["qemu-img", "check", "-f", kind, image])
        run_tool(["qemu-img", "compare", "-f", kind, "-F", "raw", image, raw])
        assert done("check", image) == f"{image}: no errors found\n"


@pytest.mark.slow
def test_children_of_one_golden_image_are_written_independently(tmp_path, serve):
    golden = tmp_path / "golden.vhd"
    raw = random_image(tmp_path / "raw.img", SIZE)
    done("convert", raw, golden)
    names = ("one.vhd", "two.vhd")
    for name in names:
        done("create", tmp_path / name, "--parent", golden)
    before = golden.read_bytes()
    server = serve(Setup({name.replace(".", "-"): {"path": tmp_path / name} for name in names}))
    for lun, pattern in enumerate((3, 4)):
        where = QemuDisk(server.url(lun))
        compare(raw, where)
        qemu_io(where, [f"write -P {pattern} 100k 3M"])
    server.process.stop()
    assert golden.read_bytes() == before
    content = bytearray(raw.read_bytes())
    for name, pattern in zip(names, (3, 4), strict=True):
        content[100 << 10 : (100 << 10) + 3 * MIB] = bytes([pattern]) * 3 * MIB
        assert read_disk(tmp_path / name, golden).content == content
