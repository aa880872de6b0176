"""What is recorded about the image of a lost disk, and how a surviving file compares with that.

Its name proves nothing, because the disk may have been recreated, or the file may be an old copy.
The proof is a file mark (`storage.file.file_mark`) that the backup or the surviving state has
recorded for the image or one of its snapshots. Whatever remains in doubt, the user decides.
"""

import asyncio
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PureWindowsPath

from ...disks.identity.document import IdentityRecord, ImageRecord, load_records
from ...disks.identity.images import mark_image
from ...disks.reservations import document_name
from ...state.store import Document, StateReader
from ...storage.base import BackingStore, StorageError
from ...storage.blocks.content import read_into
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES
from ...storage.formats import FORMATS, ImageFormat, format_of
from ...storage.open import open_image
from ...storage.schemes import image_path
from ..checksums import digest_of, read_records
from ..destination import Backup, Image, may_exist
from ..manifest import Origin
from ..origin import origin_of
from .decision import Doubt, Survivor

_COARSE_TIME_NS = 10**7  # times that a file system or a tool has rounded are multiples of this


@dataclass(frozen=True, slots=True)
class FormerImage:
    """What is recorded about the image of a disk before the loss."""

    path: str  # as in the old config; empty if it is unknown
    format: ImageFormat
    marks: Mapping[str, ImageFormat | None]  # the format that each recorded file was served in
    record: ImageRecord
    copy: Image | None  # the newest one
    seed: str | None
    served_mark: str | None  # according to a surviving state
    config: str  # the path of the old config

    @classmethod
    def of(
        cls, backup: Backup, disk: str, copy: Image | None, survived: IdentityRecord | None = None
    ) -> "FormerImage":
        """`backup` is the newest one, and `survived` is the disk's record in a surviving state."""
        records = [
            served
            for served in (survived, backup.records.get(disk))
            if served and served.was_served
        ]
        paths = [served.last_image.path for served in records]
        formats = [FORMATS.get(served.format or "") for served in records]
        marks = {
            served.last_image.file: FORMATS.get(served.format or "") for served in reversed(records)
        }
        if copy is not None:
            paths.append(copy.entry.was)
            formats.append(FORMATS[copy.entry.original_format])
            marks = dict.fromkeys(copy.entry.origin.file_marks, formats[-1]) | marks
        path = next(filter(None, paths), "").replace("\0", "")
        record = records[0].last_image if records else ImageRecord()
        assert backup.manifest is not None
        return cls(
            path,
            next(filter(None, formats), format_of(Path(path))),
            {mark: marks[mark] for mark in _strong_marks(marks)},
            record,
            copy,
            seed=backup.seeds.get(disk),
            served_mark=survived.last_image.file if survived else None,
            config=backup.manifest.config,
        )

    @property
    def size_bytes(self) -> int:
        """The size of the disk at its last backup, or else the least possible one."""
        return self.copy.entry.size_bytes if self.copy else 512

    @property
    def disk_id(self) -> str | None:
        return self.copy.entry.origin.disk_id if self.copy else None

    @property
    def name(self) -> str:
        """The name of the file, even if the old server ran on another operating system."""
        return PureWindowsPath(self.path).name

    def locations(self, config_directory: Path) -> Iterator[Path]:
        """Yield its old path, and the same one relative to a config that has moved."""
        with suppress(RuntimeError):  # an unknown home directory
            if (old := image_path(self.path, Path())) is not None and old.is_absolute():
                yield old
        with suppress(ValueError):
            relative = PureWindowsPath(self.path).relative_to(PureWindowsPath(self.config).parent)
            yield config_directory.joinpath(*relative.parts)

    def may_be_at(self, path: Path) -> bool:
        """Return whether something is at `path`, other than an unrelated device. Blocking."""
        if not may_exist(path):
            return False
        if not self.record.device:
            return True
        return self.record.device_identity.matches(mark_image(str(path), path).device_identity)

    def format_at(self, path: Path, mark: str | None) -> ImageFormat:
        """Return the format of a file that is taken for this image."""
        if recorded := self.marks.get(mark or ""):  # however the file has been renamed
            return recorded
        is_converted = path.suffix.lower() != Path(self.name).suffix.lower()
        return format_of(path) if is_converted else self.format


def _strong_marks(marks: Iterable[str | None]) -> frozenset[str]:
    """Without a creation time, a mark is only an inode number, and those are reused."""
    return frozenset(mark for mark in marks if mark and not mark.endswith("-0"))


class SurvivingState:
    """What the state directory knows about the lost server's disks. It wins over any backup."""

    def __init__(self, directory: Path) -> None:
        """Blocking. Raises StateError."""
        self.directory = directory
        self._reader = StateReader(directory)
        self.records = load_records(self._reader)
        served = {name: record for name, record in self.records.items() if record.was_served}
        self._by_seed = {record.seed: name for name, record in served.items()}
        self._by_mark = {  # not those whose identity only replaces one that was lost
            record.last_image.file: name
            for name, record in served.items()
            if record.created or not record.unconfirmed
        }

    def name_of(self, seed: str | None, image: Survivor | None = None) -> str | None:
        """Return the disk that was served from an image, or else the one with an identity."""
        if image is not None and image.mark and image.mark in self._by_mark:
            return self._by_mark[image.mark]
        return self._by_seed.get(seed or "?")

    def former_image(self, backup: Backup, disk: str, copy: Image | None) -> FormerImage:
        """Return what this state and a backup know about the image of a disk in that backup."""
        name = self.name_of(backup.seeds.get(disk))
        return FormerImage.of(backup, disk, copy, None if name is None else self.records[name])

    def other_marks(self, seeds: Collection[str | None]) -> frozenset[str]:
        """Return the file marks of the images that are known to have none of these identities."""
        if self._by_seed.keys().isdisjoint(seeds):  # this state has replaced a lost one
            return _strong_marks(self._by_mark)
        others = (record for record in self.records.values() if record.seed not in seeds)
        return _strong_marks(record.last_image.file for record in others)

    def describes(self, name: str, image: Survivor) -> bool:
        """Return whether the state of a disk applies to an image, and not to another. Blocking."""
        record = self.records[name]
        if record.format not in (None, image.format.name.lower()):
            return False
        with suppress(OSError):  # if its file is gone, this is the same one at another path
            return os.path.samefile(record.last_image.path or image.path, image.path)
        return True

    def reservations(self, seed: str | None) -> Document | None:
        """Return the stored reservations of an identity, if any. Blocking. Raises StateError."""
        name = next((name for name, record in self.records.items() if record.seed == seed), None)
        return None if name is None else self._reader.load(document_name(name))


def examine(
    former: FormerImage,
    survivor: Survivor,
    parent_folders: Sequence[Path],
    progress: Callable[[int, int], None] | None,
) -> Survivor:
    """Compare a file with what is known about a disk. Blocking, and changes nothing.

    Without `progress`, no data is read, so an old image may go unnoticed.
    """
    path = survivor.path
    copy = former.copy
    now = origin_of(path, survivor.format)
    then = Origin() if copy is None else copy.entry.origin
    try:
        with open_image(
            path, read_only=True, image_format=survivor.format, parent_folders=parent_folders
        ) as store:
            doubt = _other_disk(former, now, then)
            if doubt is None and copy is not None:
                doubt = _outdated(store, now, copy, progress)
    except StorageError as error:
        detail = str(error).removeprefix(f"{path}: ")
        return replace(survivor, doubt=Doubt.UNREADABLE, detail=detail)
    return replace(survivor, doubt=doubt)


def _other_disk(former: FormerImage, now: Origin, then: Origin) -> Doubt | None:
    if now.disk_id and then.disk_id and now.disk_id != then.disk_id:
        return Doubt.OTHER_DISK_ID
    # A copy that has kept an exact modification time has also kept the content.
    is_exact = (now.modified_ns or 0) % _COARSE_TIME_NS != 0
    is_unchanged = is_exact and now.modified_ns == then.modified_ns
    if former.marks.keys().isdisjoint(now.file_marks) and not is_unchanged:
        return Doubt.UNPROVEN
    return None


def _outdated(
    store: BackingStore, now: Origin, copy: Image, progress: Callable[[int, int], None] | None
) -> Doubt | None:
    if store.size_bytes < copy.entry.size_bytes:
        return Doubt.SMALLER
    recorded_ns = copy.entry.origin.modified_ns
    if (now.modified_ns or 0) >= (recorded_ns or copy.manifest.time_s * 1e9):
        return None
    # Earlier releases recorded no time, and their backups of an idle disk are newer than its file.
    is_same = asyncio.run(_has_content(store, copy, progress)) if progress else not recorded_ns
    return None if is_same else Doubt.OLDER


async def _has_content(
    store: BackingStore, copy: Image, progress: Callable[[int, int], None]
) -> bool:
    """Return whether a store has all the data of a copy, according to its checksums."""
    size_bytes, count = copy.entry.size_bytes, 0
    for block, digests in read_records(copy.path, size_bytes):
        offset = block * BLOCK_BYTES
        data = memoryview(bytearray(min(BLOCK_BYTES, size_bytes - offset)))
        await read_into(store, offset, data)
        chunks = (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))
        if not digests.startswith(b"".join(map(digest_of, chunks))):
            return False
        count += 1
        progress(min(count * BLOCK_BYTES, copy.data_bytes), copy.data_bytes)
    return count == copy.entry.records and copy.entry.whole_digest is None
