"""Keeps a disk offline after an interrupted restore, because it has both old and new content.

The marker is a file in the state directory, which the operator may delete to serve the disk anyway.
It is also recorded with the disk's identity, so that it follows a Ceph disk to another gateway,
which then creates the file in its own state directory.

A command marks all of its disks before it changes the first, and holds a lock while it runs. As
long as that lock is held, a marker keeps only a disk that is being written offline. If the command
dies, all of its markers take effect, so the disks are not left online with mixed content.
"""

import asyncio
import json
import os
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from socket import gethostname
from typing import Any

from ..state.state_file import DamagedState
from ..storage.base import BackingStore, StorageError, StorageFault
from ..storage.blocks.content import first_data
from ..storage.file.errors import open_error
from ..storage.file.file_mark import file_mark
from ..storage.file.os_lock import try_lock_byte
from ..storage.open import open_image
from ..util.durability import sync_directory, synced_file
from ..util.files import remove
from ..util.permissions import open_for_owner, open_lock_file
from ..util.remedy import Remedy
from ..util.threads import run_in_thread
from .backend import Backend
from .identity.document import IdentityRecord, RestoreRecord
from .identity.records import state_errors

_LOCK_FILE = "restore.lock"


class Stage(StrEnum):
    """How far a running command has got with a marked disk."""

    WAITING = "waiting"
    WRITING = "writing"
    WRITTEN = "written"


class RestoreMarker:
    """The marker that shows that a restore into one disk has begun, but not completed.

    Except for `open_store`, all methods block and raise StorageError.
    """

    def __init__(self, backend: Backend) -> None:
        self._disk, self._records, self._image = backend.name, backend.records, backend.path
        self._format = backend.config.image_format
        self._file = _marker_file(backend.records.store.directory, backend.name)

    def stage(self) -> str | None:
        """The `Stage` of the disk, or None if it has no marker file."""
        return _read(self._file).get("stage", Stage.WRITING) if self._file.exists() else None

    def announce(self, command: int, arguments: dict[str, Any]) -> None:
        """Mark a disk that the running `command` will restore with these `arguments`."""
        # A disk that an earlier restore has left offline must stay so until it has been written.
        stage = Stage.WRITING if self.exists() else Stage.WAITING
        self._mark(stage=stage, command=command, arguments=arguments)

    def set(self) -> None:
        """Mark the disk as being restored. On failure, a disk that had no marker still has none."""
        self._mark(stage=Stage.WRITING)

    def _mark(self, **changes: Any) -> None:
        with self._errors(), ExitStack() as undo:
            if not os.path.exists(self._file):
                undo.callback(_delete, self._file)
            content = _read(self._file) | changes
            self._create(content.get("id") or secrets.token_hex(8), content)
            undo.pop_all()

    def clear(self) -> None:
        """Remove the marker after the disk's restore, unless other disks belong to that restore."""
        if not note_written(self._file.parent, self._disk):
            self.remove()

    def remove(self) -> None:
        """Remove the marker, because the disk may be served as it is."""
        if not (self.exists() or os.path.exists(self._file)):
            return
        with self._errors():
            restore_id = _read(self._file).get("id")
            _delete(self._file)
            self._record(restore_id, None)

    def exists(self, *, dry_run: bool = False) -> bool:
        """Return whether the disk is marked, after reconciling the file with the record.

        With `dry_run`, neither of them is changed.
        """
        with self._errors():
            record = None
            # If the record is damaged, rely on the marker file, so that a served disk stays online.
            with suppress(DamagedState):
                record = (self._records.of(self._disk) or IdentityRecord()).restore
            has_file = os.path.exists(self._file)
            if has_file and self.stage() != Stage.WRITING and _is_running(self._file):
                return False
            if not record:
                return has_file
            if record.marker is None:
                if has_file and record.id and record.id == _read(self._file).get("id"):
                    if not dry_run:
                        _delete(self._file)  # another gateway has completed the restore
                    return False
                return has_file
            if record.marker != _location(self._file):
                if not dry_run:
                    self._create(record.id, {"arguments": record.arguments})
                return True
            if not (has_file or dry_run):  # the operator has deleted the marker file
                self._record(record.id, None)
            return has_file

    async def open_store(
        self, open_unchecked: Callable[[], Awaitable[BackingStore]]
    ) -> BackingStore:
        """Open the disk's store, unless its restore was interrupted. Raises StorageError.

        If the partly restored image has been replaced with an empty file, the marker is cleared. A
        replacement that has data keeps the marker, because it may be a copy of that image.
        """
        if not await run_in_thread(self.exists):
            return await open_unchecked()
        if await run_in_thread(self._is_replaced):
            store = await open_unchecked()
            try:
                if await first_data(store, 0, store.size_bytes) is None:
                    await run_in_thread(self.remove)
                    return store
                # Mark the new file, so that later attempts do not search it for data again.
                await run_in_thread(self.set)
            except BaseException:
                await store.close()
                raise
            await store.close()
        raise self.interruption()

    def require_servable(self) -> None:
        """Raise the error with which `open_store` would keep the disk offline. Changes nothing."""
        if not self.exists(dry_run=True):
            return
        if self._image is not None and self._is_replaced():
            with open_image(
                self._image, read_only=True, image_format=self._format, parent_folders=None
            ) as store:
                if asyncio.run(first_data(store, 0, store.size_bytes)) is None:
                    return
        raise self.interruption()

    def interruption(self) -> StorageError:
        """Return the error that keeps the disk offline. Its remedy repeats the restore."""
        # Older versions did not record the backup.
        arguments = _read(self._file).get("arguments") or {"folder": None, "disk": self._disk}
        return StorageError(
            StorageFault.INVALID,
            f"restoring it from {arguments['folder'] or 'a backup'} was interrupted; restore it"
            f" again, or delete {self._file} to serve it as it is",
        ).with_remedy(Remedy("Restore again", "restore-disk", arguments))

    def _is_replaced(self) -> bool:
        marked = _read(self._file).get("file")
        return bool(marked and self._image and file_mark(self._image) not in (None, marked))

    def _create(self, restore_id: str | None, content: dict[str, Any]) -> None:
        file = self._image and file_mark(self._image)
        _write(self._file, content | {"id": restore_id, "file": file})
        self._record(restore_id, _location(self._file), content.get("arguments"))

    def _record(
        self, restore_id: str | None, location: str | None, arguments: dict[str, Any] | None = None
    ) -> None:
        record = RestoreRecord(id=restore_id, marker=location)
        if arguments:
            record |= RestoreRecord(arguments=arguments)
        self._records.change(self._disk, IdentityRecord(restore=record))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with state_errors():
                yield
        except OSError as error:
            raise open_error(error, str(self._file)) from error


@contextmanager
def running_command(state_dir: Path) -> Iterator[int]:
    """Yield a number for a command's markers, and lock that byte of the lock file meanwhile."""
    command = secrets.randbits(48)
    with ExitStack() as held:
        with suppress(OSError):  # without locks, every marker takes effect immediately
            file = held.enter_context(open(state_dir / _LOCK_FILE, "a+b", opener=open_lock_file))
            try_lock_byte(file.fileno(), command, shared=False)
        yield command


def is_being_restored(state_dir: Path, disk: str) -> bool:
    """Return whether the command that has marked a disk is still running."""
    return _is_running(_marker_file(state_dir, disk))


def _is_running(marker: Path) -> bool:
    if (command := _read(marker).get("command")) is None:
        return False
    with (
        suppress(OSError),
        open(marker.with_name(_LOCK_FILE), "a+b", opener=open_lock_file) as file,
    ):
        return not try_lock_byte(file.fileno(), command, shared=True)
    return False


def note_written(state_dir: Path, disk: str) -> bool:
    """Record that a disk has its new content, if it is being restored together with others.

    Returns whether that is so, in which case the marker must stay. Raises StorageError.
    """
    file = _marker_file(state_dir, disk)
    content = _read(file)
    if not content.get("arguments") or len(content["arguments"]["disk"]) == 1:
        return False
    try:
        _write(file, content | {"stage": Stage.WRITTEN})
    except OSError as error:
        raise open_error(error, str(file)) from error
    return True


def awaited_backup(state_dir: Path, disk: str) -> Path | None:
    """Return the backup that a disk needs, because its restore has not completed."""
    arguments = _read(_marker_file(state_dir, disk)).get("arguments")
    return Path(arguments["folder"]) if arguments else None


def has_marker(state_dir: Path, disk: str) -> bool:
    """Return whether the restore of a disk in this state directory was interrupted."""
    return os.path.exists(_marker_file(state_dir, disk))


def delete_marker(state_dir: Path, disk: str) -> None:
    """Delete a disk's restore marker file, if it has one. Raises StorageError."""
    file = _marker_file(state_dir, disk)
    try:
        _delete(file)
    except OSError as error:
        raise open_error(error, str(file)) from error


@contextmanager
def marker_renamed(
    state_dir: Path, old: str, new: str, entry: IdentityRecord
) -> Iterator[IdentityRecord]:
    """Move a disk's marker to its new name while the `with` block renames the disk.

    The block must save the yielded copy of `entry`. Raises StorageError.
    """
    source, target = _marker_file(state_dir, old), _marker_file(state_dir, new)
    if os.path.exists(source):
        try:
            _write(target, _read(source))
        except OSError as error:
            raise open_error(error, str(target)) from error
    else:
        delete_marker(state_dir, new)  # an older version may have left a stale marker
    if entry.restore and entry.restore.marker == _location(source):
        entry |= IdentityRecord(restore=entry.restore | RestoreRecord(marker=_location(target)))
    yield entry
    if not (os.path.exists(source) and source.samefile(target)):  # names may differ only in case
        delete_marker(state_dir, old)


def _marker_file(state_dir: Path, disk: str) -> Path:
    return state_dir / f"{disk}.restoring"


def _location(file: Path) -> str:
    return f"{gethostname()}:{os.path.realpath(file)}"


def _read(file: Path) -> dict[str, Any]:
    """Return the content of a marker file. Older versions wrote empty files."""
    with suppress(OSError, ValueError):
        if isinstance(content := json.loads(file.read_bytes()), dict):
            return content
    return {}


def _write(file: Path, content: dict[str, Any]) -> None:
    with synced_file(file, "wb", open_for_owner) as stream:
        stream.write(json.dumps(content).encode())
    sync_directory(file.parent)


def _delete(file: Path) -> None:
    if os.path.exists(file):
        remove(file)
        sync_directory(file.parent)
