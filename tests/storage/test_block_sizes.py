"""The block size of a partitioned disk."""

import pytest

from pyiscsi_target.storage.block_sizes import partitioned_block_size

MIB = 1 << 20


def partition(image, block_size, *, gpt):
    """Write an MBR with one partition at 1 MiB, or a GPT with its protective MBR."""
    start, kind = (1, 0xEE) if gpt else (MIB // block_size, 7)
    with image.open("r+b") as file:
        file.seek(446)
        file.write(bytes([0, 0, 2, 0, kind, 0, 0, 0]) + start.to_bytes(4, "little"))
        file.write((8 * MIB // block_size).to_bytes(4, "little") + bytes(48) + b"\x55\xaa")
        if gpt:
            file.seek(block_size)
            file.write(b"EFI PART")


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "disk.img"
    with path.open("wb") as file:
        file.truncate(16 * MIB)
    return path


@pytest.mark.parametrize("block_size", [512, 4096])
def test_gpt_reveals_the_block_size(image, block_size):
    partition(image, block_size, gpt=True)
    assert partitioned_block_size(image) == block_size


@pytest.mark.parametrize("block_size", [512, 4096])
def test_mbr_reveals_the_block_size_only_with_a_file_system(image, block_size):
    """An MBR alone looks the same with both block sizes."""
    partition(image, block_size, gpt=False)
    assert partitioned_block_size(image) is None
    with image.open("r+b") as file:
        file.seek(MIB)
        file.write(b"\xeb\x52\x90NTFS    " + block_size.to_bytes(2, "little"))
        file.seek(MIB + 510)
        file.write(b"\x55\xaa")
    assert partitioned_block_size(image) == block_size


@pytest.mark.parametrize("content", [b"", b"EFI PART", bytes(5000), b"\xff" * 8192])
def test_unpartitioned_disk_has_no_known_block_size(tmp_path, content):
    path = tmp_path / "disk.img"
    path.write_bytes(content)
    assert partitioned_block_size(path) is None


def test_two_conflicting_gpts_give_no_block_size(image):
    """The disk was partitioned twice, with one table left over."""
    with image.open("r+b") as file:
        for block_size in (512, 4096):
            file.seek(block_size)
            file.write(b"EFI PART")
    assert partitioned_block_size(image) is None
