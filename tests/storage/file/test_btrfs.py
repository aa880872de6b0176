"""Fixed disks and copies on btrfs, which is copy-on-write by default."""

import asyncio
import subprocess
from unittest.mock import patch

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import new_file
from pyiscsi_target.storage.file.new_file import copy_file
from pyiscsi_target.storage.formats import ImageFormat, format_of
from pyiscsi_target.storage.open import open_image
from tests.support.system.small_file_system import fill_up, small_file_system

MIB = 1 << 20


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".img", ".vhd", ".vhdx"])
def test_a_fixed_disk_on_btrfs_never_runs_out_of_space(tmp_path, suffix):
    """It is overwritten in place. Dynamic disks are not, because they would lose checksums."""

    async def rewrite(image):
        async with open_image(image, read_only=False) as disk:
            for content in (b"1", b"2", b"3"):
                for at in range(0, disk.size_bytes, MIB):  # short: a full btrfs is slow
                    await disk.write(at, [content * 4096])
                await disk.flush()

    with small_file_system(tmp_path, "btrfs") as folder:
        image, other = folder / f"a{suffix}", folder / f"b{suffix}"
        create_image(image, NewImage(format_of(image), ImageKind.FIXED, 4 * MIB))
        create_image(other, NewImage(format_of(image), ImageKind.DYNAMIC, 4 * MIB))
        fill_up(folder)
        asyncio.run(rewrite(image))
        with pytest.raises(StorageError, match="No space left"):
            asyncio.run(rewrite(other))


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("directory_is_nocow", [False, True])
def test_copies_on_btrfs_share_their_blocks(tmp_path, in_place, directory_is_nocow):
    """This holds even if the directory was given `chattr +C` later, as libvirt does."""
    with small_file_system(tmp_path, "btrfs") as folder:
        image, copy = folder / "a.img", folder / "copy.img"
        kind = ImageKind.FIXED if in_place else ImageKind.DYNAMIC
        create_image(image, NewImage(ImageFormat.RAW, kind, 8 * MIB))
        with image.open("r+b") as file:
            file.write(b"data" * MIB)
        if directory_is_nocow:
            subprocess.run(["chattr", "+C", folder], check=True)
        with patch.object(new_file, "_copy", side_effect=AssertionError("not shared")):
            copy_file(image, copy)
        assert copy.read_bytes() == image.read_bytes()
