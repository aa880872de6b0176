"""Images on a real file system that loses power while they change.

The crash tests of each format try many more states, on one file in memory.
"""

import asyncio
import os
import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.locks import Locks
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import (
    restore_snapshot,
    settle,
    snapshot_path,
    take_snapshot,
)
from pyiscsi_target.storage.images.truncated import accept_truncation, find_truncation
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import KIB, MIB, content_of
from tests.support.storage.submitted import submit_write
from tests.support.storage.vhdx_disks import child_of_full_image
from tests.support.system.power_cut import cut_power, power_cut
from tests.support.system.small_file_system import remount, small_file_system

SIZE = 8 * MIB
FILE_SYSTEM_BYTES = 128 * MIB

Contents = dict[str, bytes]
"""The content of the image (under the empty name) and of each snapshot."""


def with_disk(image, work):
    async def opened():
        disk = open_image(image, read_only=False)
        try:
            await work(disk)
        finally:
            await disk.close()

    asyncio.run(opened())


def write(image, seed):
    """Write to the first block, and to two blocks that no snapshot has."""

    async def work(disk):
        for at in (0, seed + 1, seed + 4):
            await disk.write(at * MIB + 512, [random.Random(seed).randbytes(64 * KIB)])

    with_disk(image, work)


def file_of(image, name):
    return snapshot_path(image, name) if name else image


def new_image(path):
    return NewImage(format_of(path), ImageKind.DYNAMIC, SIZE, MIB)


def create(image):
    create_image(snapshot_path(image, "new"), new_image(image))


def snapshot(image):
    settle(image)
    take_snapshot(image, "new")


CHANGES: dict[str, tuple[Callable[[Path], None], Callable[[Contents], Contents]]] = {
    "create": (create, lambda stored: {**stored, "new": bytes(SIZE)}),
    "snapshot": (snapshot, lambda stored: {**stored, "new": stored[""]}),
    "delete the first": (
        lambda image: delete_snapshot(image, "one"),
        lambda stored: {"": stored[""], "two": stored["two"]},
    ),
    "delete the last": (
        lambda image: delete_snapshot(image, "two"),
        lambda stored: {"": stored[""], "one": stored["one"]},
    ),
    "restore": (
        lambda image: restore_snapshot(image, "one"),
        lambda stored: {**stored, "": stored["one"]},
    ),
    "resize": (
        lambda image: with_disk(image, lambda disk: disk.resize(9 * MIB)),
        lambda stored: {**stored, "": stored[""].ljust(9 * MIB, b"\0")},
    ),
    "compact": (
        lambda image: with_disk(image, lambda disk: disk.compact(lambda done, total: None)),
        lambda stored: stored,
    ),
}
"""Each operation, and a function that gives the content after it."""


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize("suffix", [".vhdx", ".vhd"])
@pytest.mark.parametrize("name", CHANGES)
def test_power_cut_leaves_an_image_before_or_after_its_change(tmp_path, name, suffix):
    """Every file still opens, and the change can be repeated."""
    made, before = create_chain(tmp_path / "made" / f"data{suffix}")
    change, become = CHANGES[name]
    after = become(before)
    with small_file_system(tmp_path, size_bytes=FILE_SYSTEM_BYTES) as mounted:
        with power_cut(mounted, 0) as flushes:
            change(copied(made, mounted / "whole"))
        assert len(flushes) >= 2, "the power would never be cut"
        for at_flush in range(2, len(flushes) + 1, 3):
            image = copied(made, mounted / str(at_flush))
            with power_cut(mounted, at_flush), suppress(StorageError, OSError):
                change(image)
            remount(mounted)
            for one in before.keys() & after.keys():
                assert content_of(file_of(image, one)) in (before[one], after[one])
            with suppress(StorageError):  # it may have completed
                change(image)
            assert {one: content_of(file_of(image, one)) for one in after} == after
            shutil.rmtree(image.parent)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("raw.img", ImageKind.FIXED),
        ("fixed.vhd", ImageKind.FIXED),
        ("dynamic.vhd", ImageKind.DYNAMIC),
        ("fixed.vhdx", ImageKind.FIXED),
        ("dynamic.vhdx", ImageKind.DYNAMIC),
        ("child.vhdx", ImageKind.DIFFERENCING),
    ],
)
def test_acknowledged_durable_writes_survive_a_power_cut(tmp_path, name, kind, io_engine):
    """Power is cut while durable writes, flushes and cached writes are in flight.

    Later acknowledgments do not count: a real power cut allows none, but ext4 can report success
    for an fdatasync that its shutdown interrupts.
    """
    confirmed: dict[int, bytes] = {}
    before_cut: dict[int, bytes] = {}

    async def write_one_by_one(disk, positions):
        for at in positions:
            data = bytes([at]) * 4 * KIB
            if at % 2:
                await submit_write(disk, at * 32 * KIB, data, durable=True)
            else:
                await disk.write(at * 32 * KIB, [data], durable=True)
            confirmed[at * 32 * KIB] = data
            await disk.write(at * 32 * KIB + 16 * KIB, [data * (at % 4)])
            if len(confirmed) >= 100 and not before_cut:
                before_cut.update(confirmed)
                cut_power(mounted)

    async def work(disk):
        hosts = (write_one_by_one(disk, range(first, 256, 8)) for first in range(8))
        await asyncio.gather(*hosts, return_exceptions=True)

    with small_file_system(tmp_path, size_bytes=FILE_SYSTEM_BYTES) as mounted:
        image = mounted / name
        if kind is ImageKind.DIFFERENCING:
            child_of_full_image(image, SIZE)
        else:
            create_image(image, NewImage(format_of(image), kind, SIZE))
        with suppress(StorageError):  # closing reports the lost data
            with_disk(image, work)
        remount(mounted)
        content = content_of(image)
        assert before_cut
        lost = [at for at, data in before_cut.items() if content[at : at + 4 * KIB] != data]
        assert lost == []
        if kind is ImageKind.DIFFERENCING:  # no write touches these
            assert set(content[8 * KIB :: 32 * KIB]) == {200}


@pytest.mark.slow
def test_accepted_truncation_survives_a_power_cut(tmp_path):
    truncated = tmp_path / "made" / "data.vhdx"
    truncated.parent.mkdir()
    create_image(truncated, new_image(truncated))
    write(truncated, 0)
    content = content_of(truncated)
    os.truncate(truncated, truncated.stat().st_size - 4 * KIB)  # only zeroes are lost
    with small_file_system(tmp_path) as mounted:
        image = copied(truncated, mounted / "copy")
        truncation = asyncio.run(find_truncation(image))
        with Locks() as locks:
            accept_truncation(image, truncation, locks)
        cut_power(mounted)
        remount(mounted)
        assert content_of(image) == content


def create_chain(image):
    """Create an image with two snapshots."""
    image.parent.mkdir()
    create_image(image, new_image(image))
    contents: Contents = {}
    for seed, name in enumerate(("one", "two", "")):
        write(image, seed)
        contents[name] = content_of(image)
        if name:
            take_snapshot(image, name)
    return image, contents


def copied(image, directory):
    """Copy the image and its snapshots durably.

    The copies have no holes, so that writes to the log reach the medium without a journal commit.
    """
    directory.mkdir()
    for path in image.parent.iterdir():
        with open(directory / path.name, "wb") as file:
            file.write(path.read_bytes())
            file.flush()
            os.fsync(file.fileno())
        shutil.copymode(path, directory / path.name)
    return directory / image.name
