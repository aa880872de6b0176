"""Writes a backup: the config, the state and the disks of a server at one point in time."""

import os
import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from socket import gethostname

from .. import __version__
from ..config.load import load_config
from ..config.model import Config
from ..config.secret_uses import unusable_secrets
from ..config.values import format_size, why_unreadable
from ..state.state_file import encode
from ..storage.base import StorageError, StorageFault
from ..storage.dirty_bitmap import BLOCK_BYTES, DirtyBitmap, runs
from ..storage.file.errors import FAT_LIMIT, exceeds_fat_limit
from ..storage.file_names import why_unfit_for_backups
from ..storage.formats import ImageFormat
from ..storage.images.inspect import data_bytes_at_most
from ..storage.schemes import image_path
from ..storage.vhdx.format import DISK_BYTES_MAX
from ..util.files import remove
from ..util.permissions import give_to_owner, make_private_directory
from ..util.progress import DiskProgress, Progress, split_progress
from .checksums import checksum_file
from .destination import Backup, Image, images_by_disk, new_backup, seal
from .images import Written, write_image
from .manifest import (
    CONFIG,
    DISKS,
    SECRETS,
    STATE,
    BackupFormat,
    DiskEntry,
    Manifest,
    OmittedKey,
    Ranges,
    Writer,
    add_range,
    embedded,
    write_manifest,
    write_private,
)
from .merging import future_merges, require_room_to_merge
from .origin import origin_of
from .output_file import FileSystem, backup_space
from .point_in_time import DiskLost, PointInTime, PointInTimeDisk
from .portable import persistent_disks, portable_config, portable_jobs, portable_state

MAX_CHAIN = 32  # the most VHDX images in one chain; after that, a new full image is written
# The days between complete reads of a disk, and between verifications of the data that its backups
# share.
CHECK_DAYS = 7

# The space allowed for each image's headers, and for its share of the config and state files.
_HEADER_BYTES = 8 << 20
_DATA_PER_CHECKSUM_BYTE = 1000
_SIZE_PER_BAT_BYTE = 1 << 17  # 8 bytes for each block
_SIZE_PER_BITMAP_BYTE = 4096  # a bit for each sector
_DAY_S = 86400
# A periodic check may run this much early, because a nightly job starts at slightly different
# times, and clocks change by an hour.
_EARLY_S = 7200


@dataclass
class Job:
    """A backup that is about to be written."""

    destination: Path
    config_file: Path
    config: Config
    file_system: FileSystem
    earlier: list[Backup]  # newest first
    format: BackupFormat
    selected: Collection[str] = ()  # the disks to back up; empty means all
    writer: Writer | None = None
    check_days: int = CHECK_DAYS
    bases: dict[str, Image] = field(default_factory=dict)
    # For each disk that has earlier images but cannot build on them, the reason why.
    why_no_base: dict[str, str] = field(default_factory=dict)
    # The disks whose earlier images could not be verified, for example because of a lock.
    unverified: set[str] = field(default_factory=set)
    id: str = field(default_factory=lambda: secrets.token_hex(8))

    @property
    def destination_id(self) -> str:
        """The ID of the destination, which tells apart drives that are mounted at the same path."""
        manifests = (backup.manifest for backup in self.earlier)
        return next(
            (manifest.destination for manifest in manifests if manifest and manifest.destination),
            self.id,
        )

    @property
    def is_incremental(self) -> bool:
        """Whether an image in this destination can build on an earlier one."""
        return self.format == "vhdx" or self.file_system.has_reflinks

    @property
    def is_sparse(self) -> bool:
        """Whether the holes in its images take no space."""
        if self.format == "vhdx":
            return self.file_system.allows_sparse_vhdx
        return self.file_system.has_holes

    def is_due(self, last_s: float) -> bool:
        """Return whether a check that last ran at `last_s` is due, or the clock was set back."""
        return not -_EARLY_S < time.time() - last_s < self.check_days * _DAY_S - _EARLY_S

    def due_images(self, images: Sequence[Image]) -> list[Image]:
        """Given one disk's images, newest first, return those due for periodic verification.

        Verifying a whole VHDX chain costs little more than verifying its newest image.
        """
        newest = images[0]
        if not (self.is_incremental and newest.entry.family and self.is_due(_verified_s(newest))):
            return []
        if newest.entry.format == "raw":
            return [newest]
        return [image for image in images if image.entry.family == newest.entry.family]

    def choose_bases(self, seeds: Mapping[str, str]) -> None:
        """Choose the image that each disk builds on: its newest, unless that is unsuitable.

        For example, that image may be damaged, or its chain may be full. It may also be of another
        disk with the same name, which the disks' `seeds` reveal.
        """
        if not self.is_incremental:
            return
        for disk, images in images_by_disk(self.earlier).items():
            if why := self._why_unfit_as_base(images, seeds.get(disk)):
                self.why_no_base[disk] = why
            else:
                self.bases[disk] = images[0]

    def _why_unfit_as_base(self, images: Sequence[Image], seed: str | None) -> str | None:
        """Return why a new image cannot build on the first of a disk's images, if it cannot."""
        newest = images[0]
        if not newest.is_good:
            return "its last backup is damaged or incomplete"
        if newest.disk in self.unverified:
            return "its last backup could not be verified"
        if not newest.entry.family or newest.entry.format != self.format:
            return "its last backup has another format"
        if newest.seed != seed:
            return "the last backup with its name has another WWN"
        length = sum(image.entry.family == newest.entry.family for image in images)
        if self.format == "vhdx" and length >= MAX_CHAIN:
            return f"its chain of backups has reached {MAX_CHAIN} images"
        return None

    def base_for(self, disk: PointInTimeDisk) -> Image | None:
        """Return the image to build on. A disk whose geometry has changed has none."""
        base = self.bases.get(disk.name)
        geometry = base and (base.entry.size_bytes, base.entry.block_size)
        return base if geometry == (disk.size_bytes, disk.block_size) else None

    def too_large_disks(self, served: PointInTime) -> dict[str, str]:
        """Return the disks that the destination cannot hold, with the reasons."""
        too_large, reserve_bytes = {}, served.reserves.get(self.file_system.device, 0)
        for disk in served.disks:
            size = format_size(disk.size_bytes)
            if self.format == "vhdx" and disk.size_bytes > DISK_BYTES_MAX:
                too_large[disk.name] = f'a VHDX image cannot hold {size}; choose the format "raw"'
            elif self.format == "raw" and not self.file_system.fits_raw(
                disk.size_bytes, reserve_bytes
            ):
                advice = 'choose the format "vhdx"'
                if exceeds_fat_limit(self.destination, disk.size_bytes):
                    advice = FAT_LIMIT
                too_large[disk.name] = f"a raw image of {size} does not fit there; {advice}"
        return too_large

    def most_bytes(self, served: PointInTime) -> int:
        """Return a bound for the space that the backup needs, including the room for a merge."""
        total_bytes = 0
        merged = [child_bytes for _, _, child_bytes in future_merges(self.earlier)]
        for disk in served.disks:
            data_bytes = disk.size_bytes
            if self.format == "vhdx" or self.is_sparse:
                source = image_path(disk.path, Path())
                block_bytes = 0 if self.is_sparse else BLOCK_BYTES
                data_bytes = data_bytes_at_most(source, disk.size_bytes, block_bytes=block_bytes)
            if self.base_for(disk) is not None:
                data_bytes = served.changed_bytes.get(disk.name, data_bytes)
                merged.append(data_bytes if self.format == "vhdx" else 0)
            total_bytes += data_bytes + self._most_metadata_bytes(disk, data_bytes)
        return total_bytes + max(merged, default=0)

    def _most_metadata_bytes(self, disk: PointInTimeDisk, data_bytes: int) -> int:
        """Return the most space that checksums and tables take, for an image of `data_bytes`."""
        base = self.base_for(disk)
        checked_bytes = data_bytes
        if base is not None:  # the checksum file also covers the data in the base image
            checked_bytes += base.data_bytes
        most_bytes = _HEADER_BYTES + checked_bytes // _DATA_PER_CHECKSUM_BYTE
        if self.format == "vhdx" and not self.is_sparse:
            most_bytes += disk.size_bytes // _SIZE_PER_BAT_BYTE
        if self.format == "vhdx" and base is not None:
            # A changed block needs at most one sector bitmap, which is as large as the block.
            most_bytes += min(data_bytes, disk.size_bytes // _SIZE_PER_BITMAP_BYTE)
        return most_bytes


def _verified_s(image: Image) -> float:
    return max(image.entry.verified_s, image.check.time_s if image.check else 0)


def remembered_format(backups: Sequence[Backup]) -> BackupFormat:
    """Return the format of the newest backup, or raw if there is none."""
    return next((backup.manifest.format for backup in backups if backup.manifest), "raw")


def write_backup(
    job: Job, served: PointInTime, skipped: Mapping[str, str], progress: Progress
) -> Backup:
    """Write a backup of all disks that can be read.

    `skipped` has the disks that were left out beforehand, with the reasons. The destination must be
    locked. Raises ExpectedError and OSError, and then leaves nothing behind.
    """
    _require_usable_names([disk.name for disk in served.disks])
    missing, disks = {**served.not_ready, **skipped}, {}
    parts = split_progress(progress, [served.data_bytes[disk.name] for disk in served.disks])
    space = backup_space(job.destination, served.reserves)
    with new_backup(job.destination, served.time_s) as (directory, final):
        files = _write_small_files(directory, job, served)
        for (disk, pieces), part in zip(served.read(), parts, strict=True):
            path = directory / DISKS / f"{disk.name}{ImageFormat[job.format.upper()].value}"
            base = job.base_for(disk)
            assert base is not None or not disk.only_changes
            copying = DiskProgress(part, disk.size_bytes, served.data_bytes[disk.name])
            try:
                written = write_image(path, disk, pieces, base, job.file_system, space, copying)
            except DiskLost as error:
                missing[disk.name] = str(error)
                remove(path)
                remove(checksum_file(path))
                continue
            copying.finish()
            seal(path, served.time_s)
            seal(checksum_file(path), served.time_s)
            disks[disk.name] = _entry(job, served, disk, written)
        others = [
            name for name in persistent_disks(served.config_text) if name not in {*disks, *missing}
        ]
        if not job.selected:
            missing |= dict.fromkeys(others, "it is not being served yet")
        require_some_disk(disks, missing)
        manifest = Manifest(
            id=job.id,
            destination=job.destination_id,
            format=job.format,
            time_s=served.time_s,
            host=gethostname(),
            writer=job.writer,
            config=str(job.config_file.absolute()),
            version=__version__,
            disks=disks,
            missing=missing,
            excluded=others if job.selected else [],
            jobs=portable_jobs(job.config, job.destination),
            omitted=files.omitted,
            files=embedded(files.contents),
            secrets=files.secrets,
        )
        for_merge = replace(space, purpose="merging the backups when they expire")
        require_room_to_merge([Backup(directory, manifest), *job.earlier], for_merge)
        write_manifest(directory, manifest)
    return Backup(final, manifest)


def _require_usable_names(disks: Sequence[str]) -> None:
    for disk in disks:
        if (why := why_unfit_for_backups(disk, disks)) is not None:
            message = (
                f'disk "{disk}" cannot be backed up, because its name {why}; use `disk rename`'
            )
            raise StorageError(StorageFault.INVALID, message)


def _entry(job: Job, served: PointInTime, disk: PointInTimeDisk, written: Written) -> DiskEntry:
    base, tracked = job.base_for(disk), served.tracked.get(disk.name)
    return DiskEntry(
        size_bytes=disk.size_bytes,
        was=disk.path,
        origin=origin_of(image_path(disk.path, Path()), ImageFormat[disk.format.upper()]),
        format=job.format,
        original_format=disk.format,
        block_size=disk.block_size,
        physical_block_size=disk.physical_block_size,
        fixed=disk.fixed,
        thin=disk.thin,
        family=job.id if base is None else base.entry.family,
        records=written.records,
        written_bytes=written.data_bytes,
        unreadable=written.unreadable,
        read_s=base.entry.read_s if base and disk.only_changes else served.time_s,
        verified_s=served.time_s if base is None else _verified_s(base),
        untracked=[] if tracked is None else _untracked(written, tracked, disk.size_bytes),
    )


def _untracked(written: Written, tracked: DirtyBitmap, size_bytes: int) -> Ranges:
    """Return the ranges that differ from the base although the server saw no write to them."""
    ranges: Ranges = []
    unreadable = DirtyBitmap()
    for start, end in written.unreadable:
        unreadable.mark(start, end - start)
    for block in written.changes.blocks():
        if mask := written.changes.mask(block) & ~tracked.mask(block) & ~unreadable.mask(block):
            offset = block * BLOCK_BYTES
            for start, end in runs(mask, size_bytes - offset):
                add_range(ranges, offset + start, offset + end)
    return ranges


def require_some_disk(disks: Collection[str], missing: Mapping[str, str]) -> None:
    """Raise StorageError if all disks are missing, as an empty backup would displace good ones."""
    if missing and not disks:
        reasons = "; ".join(f'disk "{name}": {why}' for name, why in missing.items())
        raise StorageError(StorageFault.INVALID, f"no disk can be backed up: {reasons}")


@dataclass
class SmallFiles:
    """The config, the secrets and the state, by their names in a backup."""

    contents: dict[str, bytes] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict)  # the original path of each secret file
    problems: dict[str, str] = field(default_factory=dict)  # why `contents` lacks a secret
    omitted: list[OmittedKey] = field(default_factory=list)  # the keys removed from the config

    @property
    def missing_secrets(self) -> dict[str, str]:
        return {name: self.secrets[name] for name in self.problems}


def small_files(job: Job, served: PointInTime) -> SmallFiles:
    """Collect the config, the state and the usable secrets for a backup. Raises OSError."""
    config = portable_config(served.config_text, job.config_file, job.config, served.disks)
    unusable = {use.secret.path: use.secret.problem for use in unusable_secrets(job.config)}
    files = SmallFiles({CONFIG: config.text.encode()}, omitted=config.omitted)
    for name, path in config.secret_files.items():
        files.secrets[name] = os.path.realpath(path)
        if problem := unusable.get(path) or why_unreadable(path):
            files.problems[name] = problem
        else:
            files.contents[name] = path.read_bytes()
    for name, document in portable_state(served.state).items():
        # Only one of a state document's two files is stored. A restored server writes the other.
        files.contents[f"{STATE}/{name}.json"] = encode(1, document)
    return files


def _write_small_files(directory: Path, job: Job, served: PointInTime) -> SmallFiles:
    for part in (DISKS, SECRETS, STATE):
        make_private_directory(directory / part)
        give_to_owner(directory / part, directory)
    files = small_files(job, served)
    for name, content in files.contents.items():
        write_private(directory / name, content)
    load_config(directory / CONFIG)  # check that a restored server will be able to load the config
    return files
