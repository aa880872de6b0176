"""Make a small file system that a test can fill or freeze. This needs root."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.storage.images import MIB, sparse_image
from tests.support.system.capabilities import FUSE, LOOP_DEVICES, MOUNTS
from tests.support.system.process import tool

_MAKE = {
    "ext4": ("mkfs.ext4", "-q", "-m", "0"),
    "xfs": ("mkfs.xfs", "-q"),
    "btrfs": ("mkfs.btrfs", "-q"),
    "ntfs": ("mkfs.ntfs", "--quick", "--force"),  # with ntfs-3g, it keeps no permissions
    "exfat": ("mkfs.exfat",),  # has no holes
}
_LEAST_MIB = {"ext4": 48, "xfs": 300, "btrfs": 120, "ntfs": 64, "exfat": 48}


@contextlib.contextmanager
def small_file_system(
    directory: Path, kind: str = "ext4", *, size_bytes: int = 0
) -> Iterator[Path]:
    """Mount a new file system below `directory`, or skip the test if that is not possible.

    By default, it is as small as possible.
    """
    MOUNTS.require()
    LOOP_DEVICES.require()
    if kind in ("ntfs", "exfat"):
        FUSE.require()
    command = [tool(_MAKE[kind][0]), *_MAKE[kind][1:]]
    image = sparse_image(directory / f"{kind}.fs", size_bytes or _LEAST_MIB[kind] * MIB)
    mounted = directory / f"mounted-{kind}"
    mounted.mkdir()
    subprocess.run([*command, str(image)], check=True, capture_output=True)
    done = subprocess.run(_mount_command(image, mounted), capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"needs a kernel with {kind}")
    try:
        yield mounted
    finally:
        # A test that failed may have left files open.
        subprocess.run(["umount", "--lazy", str(mounted)], check=True)


def remount(mounted: Path) -> None:
    """Unmount a file system of `small_file_system`, and mount it again."""
    image = mounted.with_name(mounted.name.removeprefix("mounted-") + ".fs")
    subprocess.run(["umount", str(mounted)], check=True)
    # A mount namespace that another test has created meanwhile keeps the old mount alive, and
    # mounting the same file again would reuse its superblock, even after a power cut.
    copy = image.with_suffix(".copy")
    subprocess.run(["cp", "--sparse=always", image, copy], check=True)
    copy.replace(image)
    subprocess.run(_mount_command(image, mounted), check=True)


def _mount_command(image: Path, mounted: Path) -> list[str]:
    driver = ["-t", "exfat-fuse"] if image.stem == "exfat" and tool("mount.exfat-fuse") else []
    return ["mount", *driver, "-o", "loop", str(image), str(mounted)]


def fill_up(directory: Path) -> None:
    """Fill the file system that contains the directory."""
    with open(directory / "filler", "wb", buffering=0) as file:
        with contextlib.suppress(OSError):  # unlike data, this takes no space in the drive's image
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(directory).free - 32 * MIB)
        file.seek(0, os.SEEK_END)
        for length in (4 * MIB, 64 * 1024, 4096):
            with contextlib.suppress(OSError):
                while file.write(b"f" * length) == length:
                    pass
        with contextlib.suppress(OSError):
            os.fsync(file.fileno())


_FREEZER = """
import fcntl, os, select, sys
FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
mounted = os.open(sys.argv[1], os.O_RDONLY)
fcntl.ioctl(mounted, FIFREEZE, 0)
try:
    print("frozen", flush=True)
    told = select.select([sys.stdin], [], [], float(sys.argv[2]))[0]
finally:
    fcntl.ioctl(mounted, FITHAW, 0)
sys.exit(not told)
"""
LONGEST_FREEZE_S = 20


@contextlib.contextmanager
def frozen(mounted: Path, longest_s: int = LONGEST_FREEZE_S) -> Iterator[None]:
    """Freeze the file system during the block.

    Another process does this, so that the file system thaws even if this process hangs.
    """
    command = [sys.executable, "-c", _FREEZER, str(mounted), str(longest_s)]
    freezer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with freezer:
        assert freezer.stdin is not None
        assert freezer.stdout is not None
        assert freezer.stdout.readline() == b"frozen\n"
        yield
    assert freezer.returncode == 0, f"not thawed within {longest_s} s"
