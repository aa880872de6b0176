"""Disks whose snapshots hold scattered writes and trims, and the work that they cause."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from pyiscsi_target.storage.base import ImageKind, end_of
from pyiscsi_target.storage.copy_before_write import CopyBeforeWrite
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.file.workers import Workers
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.scratch_file import ScratchFile
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.images import KIB
from tests.support.storage.vhdx_disks import write

PAGE = 8 * KIB


class Chain:
    """A chain of images. Its data starts at `start`, and `content` is the model of that range."""

    def __init__(self, base: Path, length: int, start: int = 0, seed: int = 1) -> None:
        create_image(base, NewImage(format_of(base), ImageKind.DYNAMIC, 2 * start + length))
        self.paths = [base]
        self.start = start
        self.content = bytearray(length)
        self.random = Random(seed)

    def open(self):
        return open_image(self.paths[-1], read_only=False)

    def add_child(self, **options) -> None:
        base = self.paths[0]
        child = base.with_stem(f"{base.stem}-{len(self.paths)}")
        create_child(child, self.paths[-1], **options)
        self.paths.append(child)

    async def write(self, disk, at: int, length: int) -> None:
        """Write data without any zero byte."""
        data = self.random.randbytes(length).replace(b"\0", b"x")
        self.content[at : at + length] = data
        await write(disk, self.start + at, data)

    async def trim(self, disk, at: int, length: int) -> None:
        self.content[at : at + length] = bytes(length)
        await disk.deallocate(self.start + at, length)

    async def scatter(self, disk, writes: int) -> None:
        offsets = self.random.sample(range(0, len(self.content), PAGE), writes)
        await asyncio.gather(*(self.write(disk, at, PAGE) for at in offsets))


async def aged_chain(base: Path, length: int, snapshots: int, writes: int, start: int = 0) -> Chain:
    """Return a filled disk with this many writes after each snapshot."""
    chain = Chain(base, length, start)
    async with chain.open() as disk:
        await chain.write(disk, 0, length)
    for _ in range(snapshots):
        chain.add_child()
        async with chain.open() as disk:
            await chain.scatter(disk, writes)
    return chain


async def all_extents(disk, limit=1024):
    """Search the whole disk, and check that each answer continues the previous one."""
    found, position = [], 0
    while position < disk.size_bytes:
        extents = await disk.extents(position, disk.size_bytes - position, limit)
        assert 1 <= len(extents) <= limit
        for extent in extents:
            assert extent.offset_bytes == position < end_of(extent) <= disk.size_bytes
            position = end_of(extent)
        found += extents
    return found


async def back_up(disk, directory):
    """Read a disk as a full backup does, and return its blocks of data, joined."""
    scratch = ScratchFile(SpacePlan(directory, "a backup"))
    copy = CopyBeforeWrite(disk, scratch)
    blocks = [piece.data or b"" async for batch in copy.pieces() for piece in batch]
    await scratch.close()
    assert copy.is_complete
    return b"".join(blocks)


@dataclass
class Work:
    thread_calls: int = 0
    file_queries: int = 0
    queried_ranges: int = 0
    read_bytes: int = 0  # in threads


@contextmanager
def counting() -> Iterator[Work]:
    """Count the work of all image files during the block."""
    work = Work()
    start, extents, read_all = Workers.start, FileIo.extents, FileIo.read_all

    def counted_start(self, job):
        work.thread_calls += 1
        start(self, job)

    def counted_extents(self, ranges, limit):
        work.file_queries += 1
        work.queried_ranges += len(ranges)
        return extents(self, ranges, limit)

    def counted_read(self, offset_bytes, into):
        work.read_bytes += len(into)
        return read_all(self, offset_bytes, into)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Workers, "start", counted_start)
        patch.setattr(FileIo, "extents", counted_extents)
        patch.setattr(FileIo, "read_all", counted_read)
        yield work


def without_cache_hits(disk):
    """Make every read of an open chain take a thread, and return the disk."""
    layer = disk
    while layer is not None:
        layer.file.read_now = layer._file_read_now = lambda offset_bytes, into: False
        layer = getattr(layer, "parent", None)
    return disk
