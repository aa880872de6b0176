"""Decides whether a file that has survived the loss of a server is the current image of a disk.

Its name proves nothing, because the disk may have been recreated, or the file may be an old copy.
The proof is a file mark (`storage.file.file_mark`) that the backup or the surviving state has
recorded for the image or one of its snapshots. Whatever remains in doubt, the user decides.
"""

import asyncio
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PureWindowsPath

from ...disks.identity_record import IdentityRecord, ImageRecord, load_records
from ...disks.images import mark_image
from ...disks.reservations import document_name
from ...state.store import Document, StateReader
from ...storage.base import BackingStore, StorageError
from ...storage.blocks.content import read_into
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES
from ...storage.formats import ImageFormat, format_of
from ...storage.images.snapshots import list_snapshots
from ...storage.open import open_image
from ...storage.schemes import image_path
from ..checksums import digest_of, read_records
from ..destination import Backup, Image, may_exist
from ..manifest import Origin
from ..origin import origin_of


@dataclass(frozen=True, slots=True)
class FormerImage:
    """What is recorded about the image of a disk before the loss."""

    path: str  # as in the old config; empty if it is unknown
    format: ImageFormat
    marks: frozenset[str]
    record: ImageRecord
    copy: Image | None  # the newest one

    @classmethod
    def of(
        cls, backup: Backup, disk: str, copy: Image | None, survived: IdentityRecord | None = None
    ) -> "FormerImage":
        """`backup` is the newest one, and `survived` is the disk's record in a surviving state."""
        records = [one for one in (survived, backup.records.get(disk)) if one and one.was_served]
        paths = [one.last_image.path for one in records]
        formats, marks = [one.format for one in records], {one.last_image.file for one in records}
        if copy is not None:
            paths.append(copy.entry.was)
            formats.append(copy.entry.original_format)
            marks.update(copy.entry.origin.file_marks)
        path = next(filter(None, paths), "").replace("\0", "")
        known = (ImageFormat.__members__.get(one.upper()) for one in formats if one)
        # Without a creation time, a mark is only an inode number, and those are reused.
        strong = frozenset(mark for mark in marks if mark and not mark.endswith("-0"))
        record = records[0].last_image if records else ImageRecord()
        return cls(path, next(filter(None, known), format_of(Path(path))), strong, record, copy)

    @property
    def name(self) -> str:
        """The name of the file, even if the old server ran on another operating system."""
        return PureWindowsPath(self.path).name

    def locations(self, backup: Backup, config_directory: Path) -> Iterator[Path]:
        """Yield its old path, and the same one relative to a config that has moved."""
        assert backup.manifest is not None
        with suppress(RuntimeError):  # an unknown home directory
            if (old := image_path(self.path, Path())) is not None and old.is_absolute():
                yield old
        with suppress(ValueError):
            relative = PureWindowsPath(self.path).relative_to(
                PureWindowsPath(backup.manifest.config).parent
            )
            yield config_directory.joinpath(*relative.parts)

    def may_be_at(self, path: Path) -> bool:
        """Return whether something is at `path`, other than an unrelated device. Blocking."""
        if not may_exist(path):
            return False
        if not self.record.device:
            return True
        return self.record.device_identity.matches(mark_image(str(path), path).device_identity)

    def format_at(self, path: Path) -> ImageFormat:
        """Return the format of a file that is taken for this image."""
        is_converted = path.suffix.lower() != Path(self.name).suffix.lower()
        return format_of(path) if is_converted else self.format


@dataclass(frozen=True, slots=True)
class Survivor:
    """A file, device or Ceph image that may be a disk's image."""

    path: Path
    format: ImageFormat
    origin: Origin
    doubt: str | None = None  # completes a sentence that begins with the path

    @property
    def modified_s(self) -> float | None:
        return None if self.origin.modified_ns is None else self.origin.modified_ns / 1e9


class SurvivingState:
    """What the state directory knows about the lost server's disks. It wins over any backup."""

    def __init__(self, directory: Path) -> None:
        """Blocking. Raises StateError."""
        self._reader = StateReader(directory)
        self.records = load_records(self._reader)
        served = {name: one for name, one in self.records.items() if one.was_served}
        self._by_seed = {one.seed: name for name, one in served.items()}
        self._by_mark = {  # not those whose identity only replaces one that was lost
            one.last_image.file: name
            for name, one in served.items()
            if one.created or not one.unconfirmed
        }

    def name_of(self, seed: str | None, image: Survivor | None = None) -> str | None:
        """Return the disk that was served from an image, or else the one with an identity."""
        marks = image.origin.file_marks if image else []
        return (marks and self._by_mark.get(marks[0])) or self._by_seed.get(seed or "?")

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
        name = next((name for name, one in self.records.items() if one.seed == seed), None)
        return None if name is None else self._reader.load(document_name(name))


def examine(
    former: FormerImage,
    path: Path,
    parent_folders: Sequence[Path],
    progress: Callable[[int, int], None] | None,
) -> Survivor:
    """Compare a file with what is known about a disk. Blocking, and changes nothing.

    Without `progress`, no data is read, so an old image may go unnoticed.
    """
    image_format, copy = former.format_at(path), former.copy
    found = Survivor(path, image_format, origin_of(path, image_format))
    then = Origin() if copy is None else copy.entry.origin
    try:
        with open_image(
            path, read_only=True, image_format=image_format, parent_folders=parent_folders
        ) as store:
            doubt = _other_disk(former, found.origin, then)
            if doubt is None and copy is not None:
                doubt = _outdated(store, found.origin, copy, progress)
    except StorageError as error:
        doubt = f"cannot be opened ({str(error).removeprefix(f'{path}: ')})"
    return replace(found, doubt=doubt)


def _other_disk(former: FormerImage, now: Origin, then: Origin) -> str | None:
    if now.disk_id and then.disk_id and now.disk_id != then.disk_id:
        return "has another virtual disk ID than the image that was backed up"
    # A copy that has kept an exact modification time has also kept the content.
    is_unchanged = now.modified_ns == then.modified_ns and bool((now.modified_ns or 0) % 10**7)
    if former.marks.isdisjoint(now.file_marks) and not is_unchanged:
        return "is not known to be the file that was backed up, so it may be an old copy"
    return None


def _outdated(
    store: BackingStore, now: Origin, copy: Image, progress: Callable[[int, int], None] | None
) -> str | None:
    if store.size_bytes < copy.entry.size_bytes:
        return "is smaller than the disk in the backup"
    recorded_ns = copy.entry.origin.modified_ns
    if (now.modified_ns or 0) >= (recorded_ns or copy.manifest.time_s * 1e9):
        return None
    # Earlier releases recorded no time, and their backups of an idle disk are newer than its file.
    is_same = asyncio.run(_has_content(store, copy, progress)) if progress else not recorded_ns
    return None if is_same else "is older than the backup"


async def _has_content(
    store: BackingStore, copy: Image, progress: Callable[[int, int], None]
) -> bool:
    """Return whether a store has all the data of a copy, according to its checksums."""
    size_bytes, count = copy.entry.size_bytes, 0
    for block, digests in read_records(copy.path, size_bytes):
        progress(offset := block * BLOCK_BYTES, size_bytes)
        data = memoryview(bytearray(min(BLOCK_BYTES, size_bytes - offset)))
        await read_into(store, offset, data)
        chunks = (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))
        if not digests.startswith(b"".join(map(digest_of, chunks))):
            return False
        count += 1
    return count == copy.entry.records and copy.entry.whole_digest is None


def newer_snapshots(images: Iterable[Path], copy: Image) -> Iterator[str]:
    """Point out the newest snapshot of each lost image, if `copy` is older. Blocking."""
    for image in dict.fromkeys(images):
        with suppress(StorageError):
            intact = [one for one in list_snapshots(image) if one.is_intact]
            if intact and intact[-1].taken_s > copy.manifest.time_s:
                yield (
                    f"The snapshot {intact[-1].path} has survived, and is newer than the backup."
                    " To use it, revert the restored disk to it or, if that is in another"
                    " directory, copy it with `disk convert`."
                )


def images_in(directories: Collection[Path]) -> Iterator[Path]:
    """Yield the files that may be images, without snapshots and links. Blocking."""
    for directory in directories:
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if entry.is_file(follow_symlinks=False) and "@" not in entry.name:
                    yield Path(entry.path)
