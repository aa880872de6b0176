"""Decides which backups `--keep` removes, and removes them without harming the others.

A VHDX image that a later backup depends on is not deleted: its child is merged into it, and the
result takes the child's place. The backup is first marked as being removed. Every later step leaves
the child's content unchanged and can be repeated, so the next run finishes an interrupted merge.
"""

import asyncio
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from ..config.model import Config
from ..storage.base import StorageError, StorageFault
from ..storage.blocks.content import data_chunks
from ..storage.dirty_bitmap import BLOCK_BYTES, DirtyBitmap
from ..storage.file.allocation import space_used
from ..storage.file.durability import sync_directory
from ..storage.file.locks import open_locked, replace_file
from ..storage.images.merge import merge_image
from ..storage.open import open_image
from ..storage.schemes import image_path
from ..storage.vhdx.disk import VhdxDisk
from ..util.errors import ExpectedError
from .checksums import NO_DATA, Records, read_records
from .destination import (
    REMOVED,
    REMOVING,
    Backup,
    Image,
    directories_in,
    images_by_disk,
    remove_tree,
    seal,
)
from .manifest import DISKS, MANIFESTS, write_private
from .output_file import require_space
from .reading import has_all_records, parent_of


class StillNeeded(ExpectedError):
    """A backup cannot be removed now. The message says why."""


def expired(
    backups: Sequence[Backup], keep: int, coming: Collection[str] | None = None
) -> list[Backup]:
    """Return the backups to remove, newest first like `backups`.

    The newest `keep` stay, and so does each backup with one of the last `keep` good images of any
    disk. If a disk has fewer good images, damaged ones make up the number. Backups that cannot be
    read stay too. `coming` names the disks of a backup that is about to be added.
    """
    readable = [backup for backup in backups if backup.manifest is not None]
    kept = set(readable[: keep - (coming is not None)])
    for disk, images in images_by_disk(readable).items():
        ranked = sorted(images, key=lambda image: not image.is_good)
        kept.update(image.backup for image in ranked[: keep - (disk in (coming or ()))])
    return [backup for backup in readable if backup not in kept]


def interrupted_removals(destination: Path) -> list[Path]:
    """Return the backups whose removal has begun, newest first. Raises StorageError."""
    return [path for path in directories_in(destination) if (path / REMOVING).exists()]


def configured_files(config: Config, base_dir: Path) -> dict[Path, str]:
    """Return the files that the disks of a config use, with the disk's name."""
    return {
        Path(os.path.realpath(path)): name
        for name, disk in config.disks.items()
        for path in (image_path(disk.path, base_dir), disk.differencing_of)
        if path is not None
    }


def plan_removal(
    path: Path, others: Iterable[Backup], configured: dict[Path, str]
) -> dict[Path, Image]:
    """Return the images of a backup that must be merged, with their children in `others`.

    Raises StillNeeded if the backup is in use, or if a merge would not be safe.
    """
    real = Path(os.path.realpath(path))
    for file, disk in configured.items():
        if file.is_relative_to(real):
            raise StillNeeded(f'disk "{disk}" of the config uses {file}')
    later = sorted((one for one in others if one.path > path), key=lambda one: one.path)
    children = dict(_children(path, later))
    require_unlocked([*(path / DISKS).rglob("*"), *(child.path for child in children.values())])
    return children


def require_unlocked(paths: Iterable[Path]) -> None:
    """Raise StillNeeded if a server, QEMU, a loop device or another command uses any file."""
    for path in paths:
        if path.is_file():
            with ExitStack() as stack:
                _lock(path, stack)


def _children(path: Path, later: Sequence[Backup]) -> Iterator[tuple[Path, Image]]:
    for parent in sorted((path / DISKS).glob("*.vhdx")):
        users = [one for one in later if _is_child(one.path / DISKS / parent.name, parent)]
        if len(users) > 1:  # the first one was unreadable when the second was written
            raise StillNeeded(f"both {users[0].path.name} and {users[1].path.name} depend on it")
        for backup in users:
            child = backup.images.get(parent.stem)
            if child is None or (child.check and child.check.is_damaged):
                raise StillNeeded(f"the damaged backup {backup.path.name} depends on it")
            yield parent, child


def _is_child(file: Path, parent: Path) -> bool:
    try:
        return parent_of(file) == parent
    except StorageError as error:
        if error.fault in (StorageFault.MISSING, StorageFault.INVALID):
            return False  # no parent can make it usable
        raise StillNeeded(f"another image may depend on it: {error}") from error


def _lock(file: Path, stack: ExitStack) -> None:
    mode = file.stat().st_mode
    try:
        if not os.access(file, os.W_OK):  # an exclusive lock needs a writable descriptor
            file.chmod(mode | 0o200)
            stack.callback(file.chmod, mode)
        stack.callback(os.close, open_locked(file, os.O_RDWR, shared=False))
    except StorageError as error:
        if error.fault is StorageFault.BUSY:
            raise StillNeeded(str(error)) from error
    except PermissionError as error:  # on Windows, a mounted image cannot even be opened
        raise StillNeeded(f"{file}: in use by another process, or not writable") from error


def remove_backup(path: Path, children: dict[Path, Image], reserve_bytes: int = 0) -> None:
    """Carry out `plan_removal`. The children must have been verified.

    The destination must be locked. Raises StorageError and OSError.
    """
    if children:
        growth = max(space_used(child.path, child.path.stat()) for child in children.values())
        require_space(path, reserve_bytes, growth)
        write_private(path / REMOVING, b"")
        sync_directory(path)
        for name in MANIFESTS:  # older versions do not know the marker
            (path / name).unlink(missing_ok=True)
    for parent, child in children.items():
        parent.chmod(0o600)
        asyncio.run(_merge(parent, child))
        seal(parent, child.manifest.time_s)
        replace_file(parent, child.path)
        sync_directory(child.path.parent)
        sync_directory(parent.parent)
    path.rename(path.parent / REMOVED)  # a partly deleted backup must not look like one
    remove_tree(path.parent / REMOVED)


async def _merge(parent: Path, child: Image) -> None:
    destination = child.backup.path.parent
    await merge_image(child.path, lambda *_: None, adopts=True, parent_folders=(destination,))
    if parent_of(parent) is not None or not has_all_records(child):
        return
    # Free the blocks that have become zero, or a full image would never shrink.
    records = Records(read_records(child.path, child.entry.size_bytes))
    async with open_image(parent, read_only=False) as full:
        assert isinstance(full, VhdxDisk)
        await full.begin_merge()  # keeps its DataWriteGuid
        stored = DirtyBitmap()
        async for offset, length in data_chunks(full, 0, full.size_bytes):
            stored.mark(offset, length)
        for block in stored.blocks():
            if records.take(block) == NO_DATA:
                offset = block * BLOCK_BYTES
                await full.deallocate(offset, min(BLOCK_BYTES, full.size_bytes - offset))
