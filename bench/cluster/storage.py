"""Make the storage of a comparison, with images that have the same content on both sides."""

import asyncio
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from bench.cluster.emulated_drive import emulated_drive
from bench.cluster.workloads import RAW, RBD, SHARES_BLOCKS, VHDX, Storage
from bench.targets import disk_command, filled_image
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.open import open_image
from scripts.deletion import temporary_directory
from tests.support.ceph.cluster import running_ceph
from tests.support.servers.server import ROOT
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.capabilities import LOOP_DEVICES, MOUNTS
from tests.support.system.process import run_tool, tool

SUFFIXES = {RAW: ".img", VHDX: ".vhdx", RBD: ".rbd"}
ORIGINAL = "original.img"  # the content of all images, and on XFS and btrfs tgtd's snapshot
# A discard would punch holes into the loop device's file. btrfs overwrites in place, as it does in
# the images that this server creates.
_MAKE = {
    "xfs": ("mkfs.xfs", "-qK"),
    "btrfs": ("mkfs.btrfs", "-qK"),
    "ext4": ("mkfs.ext4", "-qm0", "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1"),
}
_MOUNT_OPTIONS = {"xfs": "loop", "btrfs": "loop,nodiscard,nodatacow", "ext4": "loop,noinit_itable"}


def settle(directory: Path, storage: Storage) -> None:
    """Wait for the file system's background work, which would slow the next run down."""
    if storage.kind == "xfs":  # it frees the blocks of deleted files later, even after a sync
        run_tool(["xfs_spaceman", "-c", "prealloc -s", directory], timeout_s=600)
    run_tool(["sync", "--file-system", directory], timeout_s=600)


def _write_zeroes(device_file: Path, size_bytes: int) -> None:
    if shutil.disk_usage(device_file.parent).free < size_bytes + GIB:
        pytest.skip(f"needs {size_bytes // GIB + 1} GiB of free space")
    size = [f"bs={8 * MIB}", f"count={size_bytes // (8 * MIB)}"]
    zeroes = ["dd", "if=/dev/zero", f"of={device_file}", *size, "oflag=direct", "conv=fsync"]
    run_tool(zeroes, timeout_s=600)


@contextmanager
def loop_file_system(directory: Path, storage: Storage) -> Iterator[Path]:
    """Mount a new file system on a loop device that adds no cache and allocates no blocks."""
    kind = storage.kind
    MOUNTS.require()
    LOOP_DEVICES.require()
    tool(_MAKE[kind][0])
    size_bytes = 3 * storage.image_bytes + GIB  # for three images, or two and what a run writes
    device_file, mounted = directory / f"{kind}.fs", directory / kind
    with ExitStack() as stack:
        if storage.flush_s:
            stack.enter_context(emulated_drive(device_file, size_bytes, storage))
        else:
            _write_zeroes(device_file, size_bytes)
        run_tool([*_MAKE[kind], device_file])
        mounted.mkdir()
        options = f"{_MOUNT_OPTIONS[kind]},{storage.mount_options}"
        if run_tool(["mount", "-o", options, device_file, mounted], check=False).returncode:
            pytest.skip(f"needs loop devices and a kernel with {kind}")
        stack.callback(run_tool, ["umount", "--lazy", mounted])  # also detaches the loop device
        if not storage.flush_s:  # the emulated drive is never cached
            device = run_tool(["findmnt", "--noheadings", "--output=SOURCE", mounted]).stdout
            run_tool(["losetup", "--direct-io=on", device.strip()])
        yield mounted


async def _write_a_little_everywhere(image: Path, size_bytes: int) -> None:
    async with open_image(image, read_only=False) as disk:
        for offset_bytes in range(0, size_bytes, 2 * MIB):
            await disk.write(offset_bytes, [b"\1" * (4 * KIB)])


def _fill(directory: Path, storage: Storage, names: Sequence[str]) -> None:
    images = [directory / name for name in names]
    if storage.is_sparse:
        for image in images:
            create_image(image, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, storage.image_bytes))
            asyncio.run(_write_a_little_everywhere(image, storage.image_bytes))
        return
    original = filled_image(directory / ORIGINAL, storage.image_bytes)
    by_suffix = {original.suffix: original}
    has_clones = storage.kind in SHARES_BLOCKS
    copy = ["cp", "--reflink=always"] if has_clones else ["cp", "--reflink=never", "--sparse=never"]
    for image in images:
        if image.suffix in by_suffix:
            run_tool([*copy, by_suffix[image.suffix], image], timeout_s=600)
        else:
            disk_command(ROOT, "convert", original, image)
            by_suffix[image.suffix] = image
    if not has_clones:
        original.unlink()
    settle(directory, storage)


@contextmanager
def filled_images(parent: Path, storage: Storage, names: Sequence[str]) -> Iterator[Path]:
    """Yield a directory with these images. For Ceph, it has the cluster's ceph.conf instead."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(temporary_directory(dir=parent)))
        if storage.kind == "ceph":
            cluster = stack.enter_context(running_ceph(directory))
            cluster.rbd("config", "pool", "set", "rbd", "rbd_cache", "false")
            original = filled_image(directory / ORIGINAL, storage.image_bytes)
            for name in names:
                cluster.rbd("import", str(original), name)
        else:
            if storage.kind:
                directory = stack.enter_context(loop_file_system(directory, storage))
            _fill(directory, storage, names)
        yield directory
