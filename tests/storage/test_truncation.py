"""A truncated raw disk is detected from its partition table or file system."""

import os
import struct
import zlib

import pytest

from pyiscsi_target.storage.truncation import why_incomplete
from tests.support.frontends.disk_commands import disk, done
from tests.support.system.process import run_tool

MIB = 1 << 20
SIZE = 320 * MIB  # the minimum for XFS


def sparse(path):
    with path.open("wb") as file:
        file.truncate(SIZE)
    return path


def put(path, at, data):
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def put_mbr(path, kind, start, length):
    entry = struct.pack("<B3xB3xII", 0, kind, start, length)
    put(path, 446, entry + bytes(48) + b"\x55\xaa")


def put_gpt(path, block_bytes):
    """Write only the GPT headers and the protective MBR."""
    last = SIZE // block_bytes - 1
    put_mbr(path, 0xEE, 1, 0xFFFFFFFF)
    for own, other in ((1, last), (last, 1)):
        header = struct.pack("<8sIII4xQQ", b"EFI PART", 0x10000, 92, 0, own, other).ljust(92, b"\0")
        checksum = zlib.crc32(header).to_bytes(4, "little")
        put(path, own * block_bytes, header[:16] + checksum + header[20:])


@pytest.fixture
def image(tmp_path):
    return sparse(tmp_path / "disk.img")


@pytest.mark.parametrize("block_bytes", [512, 4096])
def test_mbr_partition_beyond_the_end_is_detected(image, block_bytes):
    put_mbr(image, 0x83, MIB // block_bytes, (SIZE - MIB) // block_bytes)
    assert why_incomplete(image, block_bytes) is None
    os.truncate(image, SIZE // 2)
    assert f"beyond its end at byte {SIZE // 2}" in str(why_incomplete(image, block_bytes))


@pytest.mark.parametrize("block_bytes", [512, 4096])
def test_missing_backup_gpt_is_detected(image, block_bytes):
    """It is in the last block, which even a preallocated copy may lack."""
    put_gpt(image, block_bytes)
    assert why_incomplete(image) is None
    os.truncate(image, 2 * SIZE)  # a larger disk is no problem
    assert why_incomplete(image) is None
    os.truncate(image, SIZE - block_bytes)
    assert "beyond its end" in str(why_incomplete(image))
    os.truncate(image, SIZE)
    assert "its backup partition table" in str(why_incomplete(image))


@pytest.mark.parametrize(
    "command",
    ["mkfs.ext4 -q -F", "mkfs.xfs -q", "mkfs.btrfs -q", "mkfs.ntfs -q -f -F", "mkfs.vfat -F 32"],
)
def test_file_system_beyond_the_end_is_detected(image, command):
    run_tool([*command.split(), image])
    assert why_incomplete(image) is None
    os.truncate(image, SIZE - 4 * MIB)
    assert "beyond its end" in str(why_incomplete(image))


@pytest.mark.parametrize("content", [b"", b"\x53\xef" * 1024, b"EFI PART" * 1024, b"XFSB"])
def test_unrecognized_content_is_not_reported(tmp_path, content):
    path = tmp_path / "disk.img"
    path.write_bytes(content)
    assert why_incomplete(path) is None


def test_disk_check_reports_a_truncated_disk(image):
    put_gpt(image, 4096)
    assert "no errors found" in done("check", image)
    os.truncate(image, SIZE // 2)
    assert "beyond its end" in disk("check", image).stdout
