"""Keeps a disk offline after an interrupted restore, because it has both old and new content.

The marker is a file in the state directory, which the operator may delete to serve the disk anyway.
It is also recorded with the disk's identity, so that it follows a Ceph disk to another gateway,
which then creates the file in its own state directory. If the image is attached under another name,
the marker of its former name applies to the new disk.

The records of all disks are in one document. One save of it marks or releases all disks of a
restore, so a crash cannot leave only some of them offline. The files follow that save.
"""

import asyncio
import errno
import json
import os
import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Any

from ...config.model import Config
from ...state.state_file import DamagedState
from ...state.store import StateError, StateReader
from ...storage.base import BackingStore, StorageError, StorageFault
from ...storage.blocks.content import first_data
from ...storage.file.errors import mapped_errors
from ...storage.file.file_mark import file_mark
from ...storage.open import open_image
from ...util.durability import sync_directory, synced_file
from ...util.files import entries_in, exists, is_same_file, remove, suppress_file_errors
from ...util.permissions import open_for_owner
from ...util.remedy import Remedy
from ...util.threads import run_in_thread
from ..backends.base import Backend
from ..identity.detached import is_announced
from ..identity.document import IdentityRecord, Records, RestoreRecord, load_records
from ..identity.records import state_errors

_RESTORE_AGAIN = "Restore again"
_SUFFIX = ".restoring"
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


class RestoreInterrupted(StorageError):
    """A disk stays offline until its restore is repeated, which the error's remedy does."""


# A record's `marker` is the location of its marker file, None if the disk is not marked, or this if
# it is marked but may have no file yet.
_NO_FILE = ""


class RestoreMarker:
    """The marker that shows that a restore into one disk has begun, but not completed.

    Except for `open_store`, all methods block and raise StorageError.
    """

    def __init__(self, backend: Backend, former_name: str | None = None) -> None:
        self._backend, self._records, self._image = backend, backend.records, backend.path
        self._disk = former_name or backend.name
        self._format = backend.config.image_format
        self._file = _marker_file(backend.records.store.directory, self._disk)

    def set(self) -> None:
        """Mark the disk's current image again, for the restore that has marked the disk before."""
        with self._errors():
            restore_id = _read(self._file).get("id") or secrets.token_hex(8)
            self._create(restore_id, _arguments_in(self._file))

    def reconcile(self) -> bool:
        """Return whether the disk is marked, and make its marker files agree with the records."""
        return any(marker._reconcile() for marker in (self, *self._inherited()))

    def _inherited(self) -> list[RestoreMarker]:
        """Return the `_of_former_names`, unless the disk has a new image at their path."""
        if not (markers := self._of_former_names()) or self._image is None:
            return []
        own = self._records.of(self._disk) or IdentityRecord()
        has_served_it = own.was_served_writable and own.last_image.path == str(self._image)
        is_new = not exists(self._image) or is_announced(self._image, self._file.parent)
        return [] if has_served_it or is_new else markers

    def _of_former_names(self) -> list[RestoreMarker]:
        """Return the markers of the other disks that last had this image, or its path."""
        markers = []
        with self._errors(), suppress(DamagedState):
            for name, record in self._records.marked().items():
                if self._image and name != self._disk:
                    last = record.last_image
                    has_same_mark = last.file is not None and last.file == file_mark(self._image)
                    if has_same_mark or last.path == str(self._image):
                        markers.append(RestoreMarker(self._backend, name))
        return markers

    def _is_set(self) -> bool:
        with self._errors():
            return _is_marked(self._stored_record(), self._file)

    def _reconcile(self) -> bool:
        with self._errors():
            record = self._stored_record()
            is_marked = _is_marked(record, self._file)
            if not record:
                return is_marked
            if record.marker is None:
                if not is_marked:
                    _delete(self._file)
            elif record.marker != _location(self._file):
                with suppress(OSError):  # the record alone keeps the disk offline
                    self._create(record.id, record.arguments)
            elif not is_marked:
                self._records.change(self._disk, _entry(record.id, None))
            return is_marked

    async def open_store(
        self, open_unchecked: Callable[[], Awaitable[BackingStore]]
    ) -> BackingStore:
        """Open the disk's store, unless its restore was interrupted. Raises StorageError.

        If the partly restored image has been replaced with an empty file, the marker is cleared. A
        replacement that has data keeps the marker, because it may be a copy of that image.
        """
        if not await run_in_thread(self.reconcile):
            return await open_unchecked()
        if await run_in_thread(self._is_replaced):
            store = await open_unchecked()
            try:
                if await first_data(store, 0, store.size_bytes) is None:
                    await run_in_thread(partial(remove_markers, [self]))
                    return store
                # Mark the new file, so that later attempts do not search it for data again.
                await run_in_thread(self.set)
            except BaseException:
                await store.close()
                raise
            await store.close()
        raise await run_in_thread(self.interruption)

    def require_servable(self) -> None:
        """Raise the error with which `open_store` would keep the disk offline. Changes nothing."""
        if not any(marker._is_set() for marker in (self, *self._inherited())):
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
        marker = next((other for other in self._inherited() if other._is_set()), self)
        remedy = _remedy(self._records.store, self._backend.full_config, marker._disk)
        source = remedy.arguments.get("folder") or "a backup"
        advice = "restore it again"
        if "snapshot" in remedy.arguments:
            source = f'snapshot "{remedy.arguments["snapshot"]}"'
        elif marker is not self:  # the backup has no copy of a disk with the new identity
            advice = "detach it, and then repeat the restore under its former name"
        return RestoreInterrupted(
            StorageFault.INVALID,
            f"restoring it from {source} was interrupted; {advice}, or delete"
            f" {marker._file} to serve it as it is",
        ).with_remedy(remedy)

    def _stored_record(self) -> RestoreRecord | None:
        # If the record is damaged, rely on the marker file, so that a served disk stays online.
        with suppress(DamagedState):
            return (self._records.of(self._disk) or IdentityRecord()).restore
        return None

    def _is_replaced(self) -> bool:
        marked = _read(self._file).get("file")
        return bool(marked and self._image and file_mark(self._image) not in (None, marked))

    def _create(self, restore_id: str | None, arguments: dict[str, Any] | None) -> None:
        _write({self._file: self._content(restore_id, arguments)})
        self._records.change(self._disk, _entry(restore_id, _location(self._file), arguments))

    def _content(self, restore_id: str | None, arguments: dict[str, Any] | None) -> dict[str, Any]:
        # A snapshot restore replaces the image itself, so another file there proves nothing.
        image = None if _is_of_snapshot(arguments) else self._image
        return {"id": restore_id, "arguments": arguments, "file": image and file_mark(image)}

    @contextmanager
    def _errors(self) -> Iterator[None]:
        with mapped_errors(self._file), state_errors():
            yield


def _is_marked(record: RestoreRecord | None, file: Path) -> bool:
    """Decide whether a disk with this record and this marker file is marked."""
    if not record:
        return exists(file)
    if record.marker is None:  # another gateway may have completed the restore of the file
        is_completed = bool(record.id) and record.id == _read(file).get("id")
        return exists(file) and not is_completed
    # Only the file that the record names counts as deleted by the operator if it is missing.
    return record.marker != _location(file) or exists(file)


def set_markers(markers: Sequence[RestoreMarker], arguments: dict[str, Any]) -> None:
    """Mark all disks of a restore, whose action has these `arguments`.

    Blocking. Raises StorageError, after which some markers may exist.
    """
    first, new_id = markers[0], secrets.token_hex(8)
    is_of_snapshot = _is_of_snapshot(arguments)
    contents, without_files, with_files = {}, {}, {}
    for marker in markers:
        # Another gateway may have a marker file, which it deletes when a restore with its ID ends.
        restore_id = _read(marker._file).get("id")
        if is_of_snapshot or not isinstance(restore_id, str):
            restore_id = new_id
        contents[marker._file] = marker._content(restore_id, arguments)
        without_files[marker._disk] = _entry(restore_id, _NO_FILE, arguments)
        with_files[marker._disk] = _entry(restore_id, _location(marker._file), arguments)
    with first._errors():
        first._records.change_now(without_files)
        try:
            _write(contents)
        except OSError as error:
            # Restoring a snapshot frees space, so it must work on a full drive.
            if error.errno not in _NO_SPACE or not is_of_snapshot:
                raise
        # Hosts wait during a snapshot restore, so that leaves this save to `reconcile`.
        if not is_of_snapshot:
            first._records.change_now(with_files)


def remove_markers(markers: Sequence[RestoreMarker]) -> None:
    """Remove the markers of disks that may be served as they are. Blocking. Raises StorageError."""
    if not markers:
        return
    first = markers[0]
    markers = [*markers, *(former for marker in markers for former in marker._of_former_names())]
    with first._errors():
        completed = {}
        for marker in markers:
            record = marker._stored_record()
            if record and record.marker is not None:
                completed[marker._disk] = _entry(record.id, None)
        first._records.change_now(completed)
    files = {marker: marker._file for marker in markers if exists(marker._file)}
    for marker, file in files.items():
        with marker._errors():
            remove(file)
    if files:
        with first._errors():
            sync_directory(first._file.parent)


def restore_again(config: Config, disk: str) -> Remedy:
    """Return the remedy that repeats the interrupted restore of a disk. Blocking."""
    return _remedy(StateReader(config.server.state_dir), config, disk)


def _readable_records(state: StateReader) -> Records:
    with suppress_file_errors(StateError):
        return load_records(state)
    return {}


def _remedy(state: StateReader, config: Config, disk: str) -> Remedy:
    records = _readable_records(state)
    record = records.get(disk, IdentityRecord()).restore
    arguments = _arguments_in(_marker_file(state.directory, disk))
    if record and record.marker is not None:
        arguments = record.arguments or arguments
    if not _is_of_snapshot(arguments):
        arguments = arguments or {"folder": None, "disk": disk}  # older versions recorded none
        return Remedy(_RESTORE_AGAIN, "restore-disk", arguments, config.source.argument)
    # A backup finds a renamed disk by its seed, but a snapshot needs the current names.
    if record and (names := _disks_of(record.id, records, config)):
        arguments = arguments | {"disk": names}
    return Remedy(_RESTORE_AGAIN, "restore", arguments, config.source.argument)


def _disks_of(restore_id: str | None, records: Records, config: Config) -> list[str]:
    """Return the current names of the disks of a restore, except for the detached ones."""
    restored = [
        name
        for name, record in records.items()
        if record.restore and record.restore.id == restore_id
    ]
    paths = {records[name].last_image.path for name in restored} - {None}
    names = []
    for name, record in records.items():
        if name in config.disks and (name in restored or record.last_image.path in paths):
            names.append(name)
    return names


def why_awaited(config: Config, backup: Path) -> str | None:
    """Return why an interrupted restore needs a backup, even if its disk is detached, or None."""
    for file in entries_in(config.server.state_dir, f"*{_SUFFIX}"):
        folder = _arguments_in(file).get("folder")
        if isinstance(folder, str) and os.path.realpath(folder) == os.path.realpath(backup):
            why = f'the interrupted restore of disk "{file.stem}" needs it'
            if file.stem not in config.disks:  # so there may be no alert with a remedy
                why += f" (to give that up, delete {file})"
            return why
    return None


def has_marker(state_dir: Path, disk: str) -> bool:
    """Return whether a disk is marked under this name, and change nothing. Blocking."""
    record = _readable_records(StateReader(state_dir)).get(disk, IdentityRecord()).restore
    return _is_marked(record, _marker_file(state_dir, disk))


def delete_marker(state_dir: Path, disk: str) -> None:
    """Delete a disk's restore marker file, if it has one. Raises StorageError."""
    file = _marker_file(state_dir, disk)
    with mapped_errors(file):
        _delete(file)


@contextmanager
def marker_renamed(
    state_dir: Path, old: str, new: str, entry: IdentityRecord
) -> Iterator[IdentityRecord]:
    """Move a disk's marker to its new name while the `with` block renames the disk.

    The block must save the yielded copy of `entry`. Raises StorageError.
    """
    source, target = _marker_file(state_dir, old), _marker_file(state_dir, new)
    if exists(source):
        with mapped_errors(target):
            _write({target: _read(source)})
    else:
        delete_marker(state_dir, new)  # an older version may have left a stale marker
    if entry.restore and entry.restore.marker == _location(source):
        entry |= IdentityRecord(restore=entry.restore | RestoreRecord(marker=_location(target)))
    yield entry
    if not (exists(source) and is_same_file(source, target)):  # names may differ only in case
        delete_marker(state_dir, old)


def _entry(
    restore_id: str | None, location: str | None, arguments: dict[str, Any] | None = None
) -> IdentityRecord:
    """Return the change to a disk's record. A `location` of None means that it is not marked."""
    record = RestoreRecord(id=restore_id, marker=location)
    if arguments:
        record |= RestoreRecord(arguments=arguments)
    return IdentityRecord(restore=record)


def _is_of_snapshot(arguments: dict[str, Any] | None) -> bool:
    return isinstance(arguments, dict) and "snapshot" in arguments


def _arguments_in(file: Path) -> dict[str, Any]:
    arguments = _read(file).get("arguments")
    return arguments if isinstance(arguments, dict) else {}


def _marker_file(state_dir: Path, disk: str) -> Path:
    return state_dir / f"{disk}{_SUFFIX}"


def _location(file: Path) -> str:
    return f"{gethostname()}:{os.path.realpath(file)}"


def _read(file: Path) -> dict[str, Any]:
    """Return the content of a marker file. Older versions wrote empty files."""
    with suppress_file_errors(OSError, ValueError):
        if isinstance(content := json.loads(file.read_bytes()), dict):
            return content
    return {}


def _write(contents: dict[Path, dict[str, Any]]) -> None:
    """Write marker files durably. They must all be in one directory."""
    for file, content in contents.items():
        with synced_file(file, "wb", open_for_owner) as stream:
            stream.write(json.dumps(content).encode())
    sync_directory(file.parent)


def _delete(file: Path) -> None:
    if exists(file):
        remove(file)
        sync_directory(file.parent)
