"""VHDs in memory and in files, including ones with unrealistically small blocks."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

from pyiscsi_target.storage.base import BackingStore
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.blocks.image_file import ImageFile
from pyiscsi_target.storage.vhd import create as vhd_create
from pyiscsi_target.storage.vhd.create import NewVhd, ParentOfNew
from pyiscsi_target.storage.vhd.disk import VhdDisk
from pyiscsi_target.storage.vhd.fixed import FixedVhd
from pyiscsi_target.storage.vhd.format import Footer, parse_footer
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage.recording_file import RecordingFile

PATHS = ParentPaths((".\\parent.vhd",), ("C:\\parent.vhd",))


def contents(new: NewVhd) -> bytes:
    """Return the bytes of the new file."""
    raw = bytearray(new.file_bytes)
    for offset, data in new.pieces:
        raw[offset : offset + len(data)] = data
    return bytes(raw)


def put(path: Path, new: NewVhd) -> Path:
    """Write the new file as a sparse file."""
    with path.open("wb") as file:
        file.truncate(new.file_bytes)
        for offset, data in new.pieces:
            file.seek(offset)
            file.write(data)
    return path


def with_creator(creator: bytes, new: NewVhd) -> NewVhd:
    """Return the file with another creator application, which may imply a rounded size."""
    pieces = tuple(
        (at, replace(parse_footer(data), creator_application=creator).pack())
        if data.startswith(b"conectix")
        else (at, data)
        for at, data in new.pieces
    )
    return NewVhd(new.file_bytes, pieces)


@contextlib.contextmanager
def small_blocks() -> Iterator[None]:
    """Allow any block size for new images during the block."""
    with mock.patch.object(vhd_create, "BLOCK_BYTES_MIN", 512):
        yield


def small_dynamic(size_bytes: int, block_bytes: int) -> bytes:
    """Return a new dynamic disk."""
    with small_blocks():
        return contents(vhd_create.new_dynamic(size_bytes, block_bytes))


def small_child(size_bytes: int, block_bytes: int, footer: Footer) -> bytes:
    """Return a new child of the disk with this footer."""
    parent = ParentOfNew("parent.vhd", footer, PATHS)
    with small_blocks():
        return contents(vhd_create.new_dynamic(size_bytes, block_bytes, parent=parent))


def open_blocks(
    file: ImageFile, find_parent: Callable[[ParentPaths], BackingStore] | None = None
) -> VhdDisk:
    """Open a dynamic or differencing disk."""
    disk = open_vhd(file, find_parent=find_parent)
    assert isinstance(disk, VhdDisk)
    return disk


def open_parent(raw: bytes) -> Callable[[ParentPaths], FixedVhd | VhdDisk]:
    """Return a `find_parent` that always opens this image."""

    def find(paths: ParentPaths) -> FixedVhd | VhdDisk:
        disk = open_vhd(RecordingFile(raw, "parent.vhd", read_only=True))
        assert isinstance(disk, FixedVhd | VhdDisk)
        return disk

    return find


async def read_all(disk: BackingStore, offset: int = 0, length: int | None = None) -> bytes:
    """Read a range, by default the whole disk."""
    data = bytearray(disk.size_bytes - offset if length is None else length)
    if not disk.read_now(offset, memoryview(data)):
        await disk.read(offset, memoryview(data))
    return bytes(data)


async def write_bytes(
    disk: BackingStore, offset: int, data: bytes, *, durable: bool = False
) -> None:
    """Write as the device server does: inline if possible."""
    if durable or not disk.write_now(offset, (data,)):
        await disk.write(offset, (data,), durable=durable)
