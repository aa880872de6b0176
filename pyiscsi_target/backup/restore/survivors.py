"""What is recorded about the image of a lost disk, and how a surviving file compares with that.

A file's name proves nothing, because the disk may have been recreated, or the file may be an old
copy. The proof is a file mark (`storage.file.file_mark`) that the backup or the surviving state has
recorded for the image or one of its snapshots. If a doubt remains, the user decides.

`examine` finds that doubt, and `decision` then chooses between the file and the copy in the backup.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PureWindowsPath

from ...disks.identity.document import IdentityRecord, ImageRecord, load_records
from ...disks.identity.images import identify_image
from ...disks.stored.reservations import document_name
from ...state.store import Document, StateReader
from ...storage.base import BackingStore, StorageError
from ...storage.blocks.content import read_into
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES
from ...storage.formats import FORMATS, ImageFormat, format_of
from ...storage.open import open_image
from ...storage.schemes import image_path
from ...util.files import is_same_file, may_exist, suppress_file_errors
from ...util.progress import Progress
from ..checksums import digest_of, read_records
from ..destination import Backup, Image
from ..manifest import Origin
from ..origin import origin_of
from .decision import Doubt, Survivor

_COARSE_TIME_NS = 10**7  # times that a file system or a tool has rounded are multiples of this


@dataclass(frozen=True, slots=True)
class FormerImage:
    """What is recorded about the image of a disk before the loss."""

    path: str  # as in the old config; empty if it is unknown
    format: ImageFormat
    # The recorded file marks of the image and its snapshots, each with the format it was served in.
    marks: Mapping[str, ImageFormat | None]
    record: ImageRecord
    copy: Image | None  # the disk's newest copy in the backups
    seed: str | None
    served_mark: str | None  # the image's file mark, according to a surviving state directory
    config: str  # the path of the old config

    @classmethod
    def of(
        cls, backup: Backup, disk: str, copy: Image | None, survived: IdentityRecord | None = None
    ) -> FormerImage:
        """Combine what the newest `backup`, the `copy` and a surviving state know about a disk.

        `survived` is the disk's record in the surviving state. Where the sources disagree, that
        record wins, then the state in the backup, then the copy.
        """
        assert backup.manifest is not None
        known = (survived, backup.records.get(disk))
        records = [record for record in known if record is not None and record.was_served]
        path = _recorded_path(records, copy).replace("\0", "")
        return cls(
            path=path,
            format=_recorded_format(records, copy) or format_of(Path(path)),
            marks=_recorded_marks(records, copy),
            record=records[0].last_image if records else ImageRecord(),
            copy=copy,
            seed=backup.seeds.get(disk),
            served_mark=survived.last_image.file if survived else None,
            config=backup.manifest.config,
        )

    @property
    def size_bytes(self) -> int:
        """The size of the disk at its last backup, or the minimum size if it has no backup."""
        return self.copy.entry.size_bytes if self.copy else 512

    @property
    def disk_id(self) -> str | None:
        return self.copy.entry.origin.disk_id if self.copy else None

    @property
    def name(self) -> str:
        """The name of the file, even if the old server ran on another operating system."""
        return PureWindowsPath(self.path).name

    def locations(self, config_directory: Path) -> Iterator[Path]:
        """Yield where the image may be: its old path, and its old place relative to the config."""
        old_path = image_path(self.path, Path())
        if old_path is not None and old_path.is_absolute():
            yield old_path
        with suppress(ValueError):  # the image may not have been below the config's directory
            old_config_directory = PureWindowsPath(self.config).parent
            relative = PureWindowsPath(self.path).relative_to(old_config_directory)
            yield config_directory.joinpath(*relative.parts)

    def may_be_at(self, path: Path) -> bool:
        """Return whether the image may still be at `path`. Blocking.

        Anything at that path counts, except that a device must match the recorded device.
        """
        if not may_exist(path):
            return False
        if not self.record.device:
            return True
        found = identify_image(str(path), path)
        return self.record.device_identity.matches(found.device_identity)

    def format_at(self, path: Path, mark: str | None) -> ImageFormat:
        """Return the format in which to open a file that is assumed to be this image."""
        # A recorded file keeps its format, even if it has been renamed.
        if mark is not None and (recorded := self.marks.get(mark)):
            return recorded
        is_converted = path.suffix.lower() != Path(self.name).suffix.lower()
        return format_of(path) if is_converted else self.format


def _served_format(record: IdentityRecord) -> ImageFormat | None:
    if record.format is None:  # the first release did not record the format
        return None
    return FORMATS.get(record.format)


def _recorded_path(records: Sequence[IdentityRecord], copy: Image | None) -> str:
    for record in records:
        if record.last_image.path:
            return record.last_image.path
    return copy.entry.was if copy else ""


def _recorded_format(records: Sequence[IdentityRecord], copy: Image | None) -> ImageFormat | None:
    for record in records:
        if served_format := _served_format(record):
            return served_format
    return FORMATS[copy.entry.original_format] if copy else None


def _recorded_marks(
    records: Sequence[IdentityRecord], copy: Image | None
) -> dict[str, ImageFormat | None]:
    """Return the marks of a disk's files, with the format that each was served in, if known."""
    formats: dict[str | None, ImageFormat | None] = {}
    for record in records:
        formats.setdefault(record.last_image.file, _served_format(record))
    if copy is not None:
        for mark in copy.entry.origin.file_marks:
            formats.setdefault(mark, FORMATS[copy.entry.original_format])
    return {mark: formats[mark] for mark in _strong_marks(formats)}


def _strong_marks(marks: Iterable[str | None]) -> frozenset[str]:
    """Return the file marks that include a creation time. An inode number alone can be reused."""
    return frozenset(mark for mark in marks if mark and not mark.endswith("-0"))


class SurvivingState:
    """What a surviving state directory knows about a lost server's disks. It overrides backups."""

    def __init__(self, directory: Path) -> None:
        """Load the identity records. Blocking. Raises StateError."""
        self.directory = directory
        self._reader = StateReader(directory)
        self.records = load_records(self._reader)
        self._names_by_seed: dict[str, str] = {}
        self._names_by_mark: dict[str | None, str] = {}
        for name, record in self.records.items():
            if not record.was_served:
                continue
            self._names_by_seed[record.seed] = name
            # An identity that was generated for an existing image may have replaced a lost one, so
            # its record does not prove which disk the image belongs to.
            may_replace_lost_identity = record.unconfirmed and not record.created
            if not may_replace_lost_identity:
                self._names_by_mark[record.last_image.file] = name

    def name_of(self, seed: str | None, image: Survivor | None = None) -> str | None:
        """Return the name of the disk served from `image`, or else of the disk with `seed`."""
        if image is not None and image.mark and image.mark in self._names_by_mark:
            return self._names_by_mark[image.mark]
        if not seed:
            return None
        return self._names_by_seed.get(seed)

    def former_image(self, backup: Backup, disk: str, copy: Image | None) -> FormerImage:
        """Return what this state and a backup know about the image of a disk in that backup."""
        name = self.name_of(backup.seeds.get(disk))
        survived = None if name is None else self.records[name]
        return FormerImage.of(backup, disk, copy, survived)

    def other_marks(self, seeds: Collection[str | None]) -> frozenset[str]:
        """Return the file marks of the images that are known to belong to none of these `seeds`."""
        # A state that knows none of the seeds was created after the original state was lost. Its
        # disks may be the lost ones under new seeds, so trust only `_names_by_mark`.
        if not any(seed in self._names_by_seed for seed in seeds):
            return _strong_marks(self._names_by_mark)
        others = (record for record in self.records.values() if record.seed not in seeds)
        return _strong_marks(record.last_image.file for record in others)

    def describes(self, name: str, image: Survivor) -> bool:
        """Return whether the stored state of the disk `name` applies to this image. Blocking."""
        record = self.records[name]
        if record.format not in (None, image.format.name.lower()):
            return False
        served_path = record.last_image.path or image.path
        with suppress_file_errors(OSError):
            return is_same_file(served_path, image.path)
        return True  # the recorded path is gone, so assume that the image was moved here

    def reservations(self, seed: str | None) -> Document | None:
        """Return the stored reservations of an identity, if any. Blocking. Raises StateError."""
        for name, record in self.records.items():
            if record.seed == seed:
                return self._reader.load(document_name(name))
        return None


def examine(
    former: FormerImage,
    survivor: Survivor,
    parent_folders: Sequence[Path],
    progress: Progress | None,
) -> Survivor:
    """Return the survivor with the first doubt about it, if any. Blocking, and changes nothing.

    There is no doubt if the file opens, is the disk's own file, and is neither older nor smaller
    than the disk's newest copy. Without `progress`, no data is read, so an old image may go
    unnoticed.
    """
    path = survivor.path
    found = origin_of(path, survivor.format)
    try:
        with open_image(
            path, read_only=True, image_format=survivor.format, parent_folders=parent_folders
        ) as store:
            doubt = _doubt_about_identity(former, found)
            if doubt is None and former.copy is not None:
                doubt = _doubt_about_age(store, found, former.copy, progress)
    except StorageError as error:
        return replace(survivor, doubt=Doubt.UNREADABLE, detail=error.message_about(path))
    return replace(survivor, doubt=doubt)


def _doubt_about_identity(former: FormerImage, found: Origin) -> Doubt | None:
    """Return why the `found` file may not be the disk's image."""
    if found.disk_id and former.disk_id and found.disk_id != former.disk_id:
        return Doubt.OTHER_DISK_ID
    has_recorded_mark = any(mark in former.marks for mark in found.file_marks)
    if has_recorded_mark or _is_unmodified_since(former.copy, found):
        return None
    return Doubt.UNPROVEN


def _is_unmodified_since(copy: Image | None, found: Origin) -> bool:
    """Return whether a file has the very modification time that the image had at the backup.

    A duplicate of the image has another mark, but if it has kept that time, it has the same data.
    """
    if copy is None or found.modified_ns is None:
        return False
    is_exact = found.modified_ns % _COARSE_TIME_NS != 0
    return is_exact and found.modified_ns == copy.entry.origin.modified_ns


def _doubt_about_age(
    store: BackingStore, found: Origin, copy: Image, progress: Progress | None
) -> Doubt | None:
    """Return why the `found` file, which is open as `store`, may lack data that `copy` has."""
    if store.size_bytes < copy.entry.size_bytes:
        return Doubt.SMALLER
    found_ns = found.modified_ns or 0
    recorded_ns = copy.entry.origin.modified_ns
    backed_up_ns = recorded_ns or copy.manifest.time_s * 1e9
    if found_ns >= backed_up_ns:
        return None
    if progress is not None:
        is_current = asyncio.run(_has_content(store, copy, progress))
    else:
        # Earlier releases did not record the image's modification time, and an idle disk's file is
        # always older than its backup. So without comparing the data, call the file outdated only
        # if a time was recorded.
        is_current = not recorded_ns
    return None if is_current else Doubt.OLDER


async def _has_content(store: BackingStore, copy: Image, progress: Progress) -> bool:
    """Return whether a store has all the data of a copy, according to its checksums."""
    size_bytes = copy.entry.size_bytes
    compared_blocks = 0
    for block, recorded_digests in read_records(copy.path, size_bytes):
        offset = block * BLOCK_BYTES
        data = bytearray(min(BLOCK_BYTES, size_bytes - offset))
        await read_into(store, offset, memoryview(data))
        if not recorded_digests.startswith(_chunk_digests(memoryview(data))):
            return False
        compared_blocks += 1
        progress(min(compared_blocks * BLOCK_BYTES, copy.data_bytes), copy.data_bytes)
    has_checksum_file = copy.entry.whole_digest is None  # the first manifest format has none
    return has_checksum_file and compared_blocks == copy.entry.records


def _chunk_digests(block: memoryview) -> bytes:
    starts = range(0, len(block), CHUNK_BYTES)
    return b"".join(digest_of(block[start : start + CHUNK_BYTES]) for start in starts)
