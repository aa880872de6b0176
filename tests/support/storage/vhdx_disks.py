"""VHDX disks in recording files, and a model of what they must contain after any crash."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from pyiscsi_target.storage.base import BackingStore, ImageKind
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx.create import NewDisk, ParentLink, create_vhdx
from pyiscsi_target.storage.vhdx.disk import VhdxDisk, open_vhdx
from pyiscsi_target.storage.vhdx.journal import commits
from pyiscsi_target.storage.vhdx.journal.file import journal_path
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile

SECTOR = 512


def new_file(
    size_bytes: int = 8 * MIB,
    kind: ImageKind = ImageKind.DYNAMIC,
    block_bytes: int = MIB,
    sector_bytes: int = SECTOR,
    parent: VhdxDisk | None = None,
) -> RecordingFile:
    """Return a file with a new disk, which is a child of `parent` if one is given."""
    link = None
    if parent is not None:
        kind = ImageKind.DIFFERENCING
        link = ParentLink(parent.data_write_guid, ParentPaths((".\\parent.vhdx",)))
    file = RecordingFile()
    disk = NewDisk(size_bytes, kind, block_bytes, sector_bytes, parent=link, log_bytes=MIB)
    create_vhdx(file, disk)
    return file


def open_disk(file: RecordingFile, parent: BackingStore | None = None) -> VhdxDisk:
    """Open the disk in the file."""
    find = None if parent is None else lambda paths: parent
    return open_vhdx(file, find_parent=find)


def reopened(content: bytes, parent: BackingStore | None = None) -> VhdxDisk:
    """Open a disk from a file with this content."""
    return open_disk(RecordingFile(content), parent)


async def read(disk: BackingStore, offset_bytes: int, length_bytes: int) -> bytes:
    """Read as the device server does."""
    into = memoryview(bytearray(b"?") * length_bytes)  # its buffers are reused
    if not disk.read_now(offset_bytes, into):
        await disk.read(offset_bytes, into)
    return bytes(into)


async def write(disk: BackingStore, offset_bytes: int, *data: bytes) -> None:
    """Write as the device server does."""
    if not disk.write_now(offset_bytes, data):
        await disk.write(offset_bytes, data)


def differing(left: bytes | bytearray, right: bytes | bytearray) -> list[int]:
    """Return the sectors in which two contents of equal length differ."""
    assert len(left) == len(right)
    found = []
    for start in range(0, len(left), 1 << 16):
        if left[start : start + (1 << 16)] != right[start : start + (1 << 16)]:
            found += [
                at // SECTOR
                for at in range(start, min(start + (1 << 16), len(left)), SECTOR)
                if left[at : at + SECTOR] != right[at : at + SECTOR]
            ]
    return found


@dataclass
class Model:
    """The expected content of a disk, now and after a power cut."""

    content: bytearray
    durable: bytearray = field(init=False)
    later: dict[int, set[bytes]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.durable = bytearray(self.content)

    def put(self, offset_bytes: int, data: bytes, *, durable: bool = False) -> None:
        """Record an acknowledged write."""
        end = offset_bytes + len(data)
        self.content[offset_bytes:end] = data
        for at in range(offset_bytes, end, SECTOR):
            sector = data[at - offset_bytes : at - offset_bytes + SECTOR]
            if durable:
                self.later.pop(at // SECTOR, None)
                self.durable[at : at + SECTOR] = sector
            else:
                self.later.setdefault(at // SECTOR, set()).add(sector)

    def flush(self) -> None:
        """Record that all acknowledged writes are durable."""
        self.durable[:] = self.content
        self.later.clear()

    def wrong_after_power_loss(self, found: bytes) -> list[int]:
        """Return the sectors that have neither their durable data nor any later write."""
        return [
            sector
            for sector in differing(found, self.durable)
            if found[sector * SECTOR : (sector + 1) * SECTOR] not in self.later.get(sector, ())
        ]


async def check_crashes(
    file: RecordingFile,
    model: Model,
    states: int,
    seed: int,
    parent: BackingStore | None = None,
) -> int:
    """Check the disk after a kill and after many power cuts, and return their number.

    With more than a few changes, only random states are tried. The states are opened alternately
    for writing and read-only.
    """
    size = len(model.content)
    killed = reopened(file.killed(), parent)
    assert differing(await read(killed, 0, size), model.content) == []
    count = 0
    few = len(file.changes) <= 40
    for content in (file.crash_states if few else file.random_states)(states, seed):
        disk = open_disk(RecordingFile(content, read_only=bool(count % 2)), parent)
        assert model.wrong_after_power_loss(await read(disk, 0, size)) == []
        count += 1
    return count


async def apply_step(
    disk: BackingStore, model: Model, step: str, offset_bytes: int, data: bytes
) -> None:
    """Apply one step to both the disk and the model."""
    zeroes = bytes(len(data))
    match step:
        case "write":
            await write(disk, offset_bytes, data)
            model.put(offset_bytes, data)
        case "pieces":
            half = len(data) // 2
            await write(disk, offset_bytes, data[:half], data[half:])
            model.put(offset_bytes, data)
        case "durable":
            await disk.write(offset_bytes, [data], durable=True)
            model.put(offset_bytes, data, durable=True)
        case "zeroes":
            await write(disk, offset_bytes, zeroes)
            model.put(offset_bytes, zeroes)
        case "deallocate":
            await disk.deallocate(offset_bytes, len(data))
            model.put(offset_bytes, zeroes)
        case "write_zeroes":
            await disk.write_zeroes(offset_bytes, len(data))
            model.put(offset_bytes, zeroes)
        case "flush":
            await disk.flush()
            model.flush()


STEPS: Sequence[str] = (
    "write",
    "write",
    "pieces",
    "durable",
    "zeroes",
    "deallocate",
    "write_zeroes",
    "flush",
)


def fill(byte: int, length_bytes: int = MIB) -> bytes:
    return bytes((byte,)) * length_bytes


async def child_of_filled_parent() -> tuple[RecordingFile, VhdxDisk, Model]:
    """Return a child of a disk whose first two blocks are filled with 200 and 201."""
    parent_file = new_file(4 * MIB)
    parent, model = open_disk(parent_file), Model(bytearray(4 * MIB))
    for block in (0, 1):
        await apply_step(parent, model, "write", block * MIB, fill(200 + block))
    await parent.close()
    parent = reopened(parent_file.killed())
    file = new_file(4 * MIB, parent=parent)
    model.flush()
    return file, parent, model


def child_of_full_image(path: Path, size_bytes: int) -> None:
    """Create an empty child of a new image that is filled with 200."""

    async def fill_parent() -> None:
        async with open_image(parent, read_only=False) as disk:
            await disk.write(0, [fill(200, size_bytes)])

    parent = path.with_stem("parent")
    create_image(parent, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, size_bytes))
    asyncio.run(fill_parent())
    create_child(path, parent)


class PowerLost(Exception):
    """A simulated power cut."""


class CrashingFile(RecordingFile):
    """Loses power at the first flush after `flushes_left` successful ones."""

    def __init__(self, content: bytes, flushes_left: int) -> None:
        super().__init__(content)
        self.flushes_left = flushes_left

    def flush_blocking(self) -> None:
        if not self.flushes_left:
            raise PowerLost
        self.flushes_left -= 1
        super().flush_blocking()


def lose_power(path: Path) -> bytes:
    """Simulate a power cut during a write to the second block, and return the file's content.

    The log has the block, and the file is too short for it. Children of the image remain valid.
    """

    left = bytearray()

    async def work() -> None:
        disk = open_image(path, read_only=False)
        assert isinstance(disk, VhdxDisk)
        await disk.begin_merge()
        durable_bytes = disk.file.size_bytes
        await disk.write(MIB, [fill(1, 512)])
        left.extend(path.read_bytes()[:durable_bytes])  # noqa: ASYNC240
        await disk.close()

    asyncio.run(work())
    path.write_bytes(left)
    return bytes(left)


async def kill_after_writes(child: Path, writes: dict[int, bytes]) -> None:
    """Leave a child and its journal as a killed server would, with these writes pending."""
    with patch.object(commits, "INTERVAL_S", 3600):
        async with open_image(child, read_only=False) as disk:
            for offset_bytes, data in writes.items():
                await write(disk, offset_bytes, data)
            left = {path: path.read_bytes() for path in (child, journal_path(child))}
    for path, content in left.items():
        path.write_bytes(content)
