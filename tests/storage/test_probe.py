"""Foreign image formats are recognized, and the content of a raw disk is not mistaken for one."""

import bz2
import gzip
import lzma
import subprocess
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.probe import require_format
from tests.support.system.process import run_tool

MIB = 1 << 20


def refusal(path, image_format=ImageFormat.RAW):
    with pytest.raises(StorageError) as refused:
        require_format(path, image_format, "--format {}")
    assert refused.value.fault is StorageFault.INVALID
    assert str(refused.value).startswith(f"{path}: looks like a")
    assert str(refused.value).endswith(f"use --format {image_format.name.lower()}")
    return str(refused.value)


@pytest.mark.parametrize(
    ("qemu_format", "name", "options"),
    [
        ("qcow", "qcow2", ""),
        ("qcow2", "qcow2", ""),
        ("qed", "QED", ""),
        ("vmdk", "VMDK", ""),
        ("vmdk", "VMDK", "subformat=monolithicFlat"),
        ("vdi", "VDI", ""),
        ("parallels", "Parallels", ""),
    ],
)
def test_foreign_format_is_rejected_with_a_convert_command(tmp_path, qemu_format, name, options):
    path = tmp_path / "my disk.img"
    more = ["-o", options] if options else []
    run_tool(["qemu-img", "create", "-f", qemu_format, *more, path, "8M"])
    assert f" {name} image" in refusal(path)
    command = f"qemu-img convert -O vhdx '{path}' '{tmp_path}/my disk.vhdx'"
    assert command in refusal(path)


def test_dmg_is_recognized_by_its_trailer(tmp_path):
    path = tmp_path / "a.img"
    path.write_bytes(bytes(MIB) + b"koly".ljust(512, b"\0"))
    assert " DMG image" in refusal(path)


def test_suggested_conversion_never_overwrites_its_source(tmp_path):
    path = tmp_path / "a.vhdx"
    path.write_bytes(b"QFI\xfb")
    assert f"{path} {tmp_path}/a-converted.vhdx" in refusal(path, ImageFormat.VHDX)


@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
@pytest.mark.parametrize("image_format", [ImageFormat.VHD, ImageFormat.VHDX])
def test_vhd_or_vhdx_with_a_raw_name_is_rejected(tmp_path, image_format, kind):
    path = tmp_path / "a.img"
    create_image(path, NewImage(image_format, kind, 8 * MIB))
    own = f"--format {image_format.name.lower()}"
    assert f"if it is one, rename it to end in {image_format.value} or use {own}" in refusal(path)
    require_format(path, image_format, "")


@pytest.mark.parametrize(
    "content",
    [
        b"",
        bytes(MIB),
        b"LUKS\xba\xbe\0\x02".ljust(MIB, b"\0"),
        (bytes(510) + b"\x55\xaaEFI PART").ljust(MIB, b"\0"),
        bytes(32769) + b"CD001".ljust(MIB, b"\0"),
        b"XFSB".ljust(MIB, b"\0"),
        bytes(MIB // 2) + b"vhdxfile" + bytes(MIB // 2),
    ],
    ids=["nothing", "zeroes", "LUKS", "partitions", "ISO 9660", "XFS", "a VHDX in a file system"],
)
def test_typical_raw_disk_content_is_accepted(tmp_path, content):
    path = tmp_path / "a.img"
    path.write_bytes(content)
    require_format(path, ImageFormat.RAW, "")


def test_directory_and_missing_file_are_not_probed(tmp_path):
    require_format(tmp_path, ImageFormat.RAW, "")
    require_format(tmp_path / "missing", ImageFormat.RAW, "")


def test_text_file_is_rejected_unless_named_like_an_image(tmp_path):
    """It is probably a config, and a host would overwrite it."""
    path = tmp_path / "lab.conf"
    path.write_text("[disks]\n".ljust(512))
    with pytest.raises(StorageError, match=r"is a text file, not a disk.* use --format raw"):
        require_format(path, ImageFormat.RAW, "--format {}")
    path.rename(tmp_path / "lab.img")
    require_format(tmp_path / "lab.img", ImageFormat.RAW, "--format {}")


PACKED: dict[str, Callable[[Path, Path], object]] = {
    "a.ova": lambda path, disk: _tar(path, disk, tarfile.USTAR_FORMAT),
    "a.xva": lambda path, disk: _tar(path, disk, tarfile.GNU_FORMAT),
    "a.img": lambda path, disk: path.write_bytes(_oldest_tar()),
    "a.zip": lambda path, disk: zipfile.ZipFile(path, "w").write(disk),
    "a.img.gz": lambda path, disk: path.write_bytes(gzip.compress(disk.read_bytes())),
    "a.raw": lambda path, disk: path.write_bytes(lzma.compress(disk.read_bytes())),
    "a.vhdx.bz2": lambda path, disk: path.write_bytes(bz2.compress(disk.read_bytes())),
}


def _tar(path, disk, kind):
    with tarfile.open(path, "w", format=kind) as archive:
        archive.add(disk, "disk.vmdk")


def _oldest_tar():
    """Return a pre-POSIX tar archive, which has no magic number."""
    header = bytearray(tarfile.TarInfo("disk.img").tobuf(tarfile.USTAR_FORMAT)[:512])
    header[257:] = bytes(255)
    header[148:156] = b" " * 8
    header[148:156] = b"%06o\0 " % sum(header)
    return bytes(header) + bytes(1024)


@pytest.mark.parametrize("name", PACKED)
def test_archive_is_rejected_with_a_hint_to_unpack_it(tmp_path, name):
    """A host would see an empty disk, and offer to initialise it."""
    disk, path = tmp_path / "disk", tmp_path / name
    disk.write_bytes(b"data" * 4096)
    PACKED[name](path, disk)
    with pytest.raises(StorageError, match=r"not a disk.* unpack it.*; if it .* use --format raw"):
        require_format(path, ImageFormat.RAW, "--format {}")
    with pytest.raises(StorageError, match="not a disk"):
        require_format(path, ImageFormat.VHDX, "--format {}")


def test_a_fixed_vhd_may_hold_an_archive(tmp_path):
    """Some people write an archive to a disk as if it were a tape."""
    path = tmp_path / "a.vhd"
    create_image(path, NewImage(ImageFormat.VHD, ImageKind.FIXED, 8 * MIB))
    with path.open("r+b") as file:
        file.write(_oldest_tar())
    require_format(path, ImageFormat.VHD, "")


def test_suggested_unpack_command_never_overwrites_a_file(tmp_path):
    (tmp_path / "my disk.img").write_bytes(b"mine")
    path = tmp_path / "my disk.img.gz"
    path.write_bytes(gzip.compress(bytes(MIB)))
    with pytest.raises(StorageError) as refused:
        require_format(path, ImageFormat.RAW, "")
    command = str(refused.value).partition("inside: ")[2].partition(";")[0]
    subprocess.run(command, shell=True, check=True)
    assert (tmp_path / "my disk-unpacked.img").read_bytes() == bytes(MIB)


@pytest.mark.parametrize(
    ("at", "found"),
    [(510, b"\x55\xaa"), (4096, b"EFI PART"), (1080, b"\x53\xef"), (32769, b"CD001")],
    ids=["MBR", "GPT with large blocks", "ext4", "ISO 9660"],
)
def test_formatted_disk_with_a_leftover_archive_header_is_accepted(tmp_path, at, found):
    path = tmp_path / "a.img"
    path.write_bytes(gzip.compress(b"old").ljust(at, b"\0") + found.ljust(MIB, b"\0"))
    require_format(path, ImageFormat.RAW, "")
