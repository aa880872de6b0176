"""The state store: small JSON documents that survive crashes, each stored in two files.

A save overwrites one file after the other, each with an fsync, and returns after both. A crash
damages at most the file that is being written. And if one file is damaged later, the other has the
last version, not an older one: with older reservations, a host that has lost the disk could write
to it again.

The files have room for more and exist from the first start, so a full disk cannot make a save fail
(on btrfs they are exempt from copy-on-write; ZFS may still refuse). A save that fails writes the
old version back, so a restart does not apply what was answered with an error.
"""

import contextlib
import logging
import os
import re
import time
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from threading import RLock

from ..log import log_event
from ..storage.file.durability import sync_directory
from ..storage.file.lock import try_lock
from ..storage.open import may_create, require_writable
from ..util.os_errors import reason
from ..util.similar_names import SimilarNames
from . import state_file
from .state_file import DamagedState, Document, StateError, encode, give_to_owner_of

__all__ = [
    "DamagedState",
    "Document",
    "DryRunStore",
    "StateError",
    "StateReader",
    "StateStore",
    "is_in_use",
    "require_state_dir",
]

_NAME = re.compile(r"[a-z0-9][a-z0-9-]*")
_DIRECTORY_MODE = 0o700
_FILE_MODE = 0o600
_LOCK = "lock"
_CLOSE_TIMEOUT_S = 5.0  # for a save, whose file system may hang
_LOCK_ATTEMPTS, _LOCK_RETRY_S = 5, 0.02  # `is_in_use` may have the lock for a moment

_log = logging.getLogger(__name__)


def require_state_dir(directory: Path, base_dir: Path, *, is_first_start: bool = False) -> None:
    """Raise StateError if `directory` is missing and not below `base_dir`, the config's folder.

    Its file system may not be mounted, or its name in the config may differ a little from that of
    the directory. With a new one, all disks would get new identities and lose their reservations.
    `is_first_start`: there is nothing to lose yet, so it may be created anywhere.
    """
    for similar in SimilarNames().of(directory):
        raise StateError(
            f"state_dir {str(directory)!r}: no such directory, but there is {str(similar)!r};"
            " correct state_dir, or create the directory if it is another one"
        )
    if not is_first_start and not may_create(directory, base_dir):
        raise StateError(
            f"state_dir {directory}: no such directory; mount its file system, or create it if"
            f" this is the first start (only directories below {base_dir} are created)"
        )


def is_in_use(directory: Path) -> bool:
    """Whether a server uses the state directory, or a command changes something in it.

    Several can ask at once: a lock for this one alone would make each a server to the others.
    """
    try:
        with open(directory / _LOCK, "r+b") as file:
            return not try_lock(file.fileno(), shared=True)
    except OSError:
        return False


@dataclass(frozen=True, slots=True)
class _Found:
    """The content of the two files of a document.

    `document`: None if it was never saved, or both files are damaged. `paths`: in the order
    of writing; the file with the last version comes last. `complete`: both have the last version.
    """

    document: Document | None
    sequence: int
    paths: tuple[Path, Path]
    complete: bool
    damage: tuple[str, ...]

    @property
    def never_was(self) -> bool:
        """Whether the document was never saved."""
        return self.document is None and not self.damage


class StateReader:
    """Reads the documents of a state directory, also while a server uses it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def load(self, name: str) -> Document | None:
        """The last version of a document. None: it was never saved.

        Raises DamagedState if both files are damaged, and StateError.
        """
        return self._load(name).document

    def _load(self, name: str) -> _Found:
        found = self._look(name)
        damage = "; ".join(found.damage)
        if found.document is None and damage:
            raise DamagedState(f"the document {name!r} cannot be read: {damage}")
        if damage:
            log_event(
                _log,
                logging.WARNING,
                "state_file_damaged",
                document=name,
                used=found.paths[-1],
                why=damage,
            )
        return found

    def _look(self, name: str) -> _Found:
        paths = first, second = self._paths(name)
        copies, damage = {}, []
        for path in paths:
            try:
                copies[path] = state_file.read_copy(path)
            except FileNotFoundError:
                continue
            except DamagedState as error:
                damage.append(str(error))
        if first in copies and copies[first].sequence == 0:  # written by an older server
            copies.pop(second, None)
        elif second in copies and copies[second].sequence == 0 and not self._was_renaming(name):
            del copies[second]
            damage.append(f"{second}: contains only the previous version")
        if not copies:
            return _Found(None, 0, paths, False, tuple(damage))
        newest = max(copies, key=lambda path: copies[path].sequence)
        sequence = copies[newest].sequence
        complete = [copy.sequence for copy in copies.values()] == [sequence, sequence]
        order = paths if complete or newest == second else (second, first)
        return _Found(copies[newest].document, sequence, order, complete, tuple(damage))

    def _was_renaming(self, name: str) -> bool:
        """Whether a server of the old format was killed between the two renames of a save.

        Then the last version already has the name of the previous one.
        """
        last, temporary = self._paths(name)[0], self._old_temporary(name)
        return not os.path.exists(last) and os.path.exists(temporary)

    def _paths(self, name: str) -> tuple[Path, Path]:
        """Older servers use the same names, so they find the new format and refuse to start."""
        assert _NAME.fullmatch(name), name
        return self.directory / f"{name}.json", self.directory / f"{name}.json.1"

    def _old_temporary(self, name: str) -> Path:
        return self.directory / f"{name}.json.tmp"


class StateStore(StateReader):
    """Reads and saves the documents of a state directory, which it locks for one server.

    Can be used from any thread; calls for the same document wait for each other. `save` blocks
    until the data is durable, so do not call it on the event loop.
    """

    def __init__(self, directory: Path) -> None:
        """Create the directory if it is missing, and lock it. Raises StateError."""
        super().__init__(directory)
        self._lock_descriptor: int | None = None
        self._closed = False
        self._locks: dict[str, RLock] = {}
        try:
            missing = [path for path in (directory, *directory.parents) if not path.exists()]
            directory.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
            for path in missing:
                sync_directory(path.parent)
            self._status = directory.stat()
            self._lock()
        except OSError as error:
            raise StateError(f"state_dir {directory}: {reason(error)}") from error

    def close(self) -> None:
        """Unlock the directory. Nothing can be saved any more. Idempotent.

        Waits for saves that have begun, or they would write while another server uses the files.
        """
        self._closed = True
        for lock in list(self._locks.values()):
            if lock.acquire(timeout=_CLOSE_TIMEOUT_S):
                lock.release()
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def alone(self, name: str) -> AbstractContextManager[object]:
        """Keep other threads from loading or saving the document during the block."""
        return self._locks.setdefault(name, RLock())

    def load(self, name: str) -> Document | None:
        """See `StateReader.load`. Also writes the document again if one of its files is damaged."""
        with self.alone(name):
            found = self._load(name)
            if found.document is not None and not found.complete:
                self.save(name, found.document)
                with contextlib.suppress(OSError):
                    self._old_temporary(name).unlink(missing_ok=True)
        return found.document

    def create(self, name: str, document: Document) -> None:
        """Save a document if it was never saved, to have its files. Raises StateError."""
        with self.alone(name):
            if self._look(name).never_was:
                self.save(name, document)

    def save(self, name: str, document: Document) -> None:
        """Save a document durably. Raises StateError; then the old version is still valid."""
        with self.alone(name):
            self._save(name, document)

    def _save(self, name: str, document: Document) -> None:
        found = self._look(name)
        tried: list[Path] = []
        try:
            self._check_directory()
            for path in found.paths:
                tried.insert(0, path)
                state_file.write_copy(path, encode(found.sequence + 1, document))
        except OSError as error:
            self._restore(found, tried)
            where = tried[0] if tried else self.directory
            raise StateError(f"{where}: {error.strerror or error}") from error

    def _restore(self, found: _Found, tried: list[Path]) -> None:
        """A save has failed: write the old version back, as far as possible.

        Leaves a file alone that the save has not reached: it may be the only intact one.
        """
        content = encode(found.sequence + 2, found.document)
        for path in tried:
            with contextlib.suppress(OSError):
                if found.never_was:
                    path.unlink(missing_ok=True)
                    sync_directory(self.directory)
                else:
                    state_file.write_copy(path, content)

    def _check_directory(self) -> None:
        """Raise OSError if there is another directory now, because a file system was unmounted."""
        if self._closed:
            raise OSError("is closed")
        if not os.path.samestat(self.directory.stat(), self._status):
            raise OSError("was replaced while the server was running; restart the server")

    def _lock(self) -> None:
        self._lock_descriptor = os.open(self.directory / _LOCK, os.O_RDWR | os.O_CREAT, _FILE_MODE)
        try:
            give_to_owner_of(self.directory, self._lock_descriptor)
            for _ in range(_LOCK_ATTEMPTS):
                if try_lock(self._lock_descriptor, shared=False):
                    return
                time.sleep(_LOCK_RETRY_S)
            raise StateError(
                f"state_dir {self.directory} is in use by another server; if it serves the same"
                " config, apply changes with `pyiscsi-target reload`; if not, use another state_dir"
            )
        except BaseException:
            self.close()
            raise


class DryRunStore(StateStore):
    """Reads the documents, also while a server uses them, and saves nothing."""

    def __init__(self, directory: Path) -> None:
        StateReader.__init__(self, directory)

    def require_writable(self) -> None:
        """Raise StateError if a server could not create its files."""
        try:
            require_writable(self.directory)
        except OSError as error:
            raise StateError(f"state_dir {self.directory}: {reason(error)}") from error

    def alone(self, name: str) -> AbstractContextManager[object]:
        return contextlib.nullcontext()

    def load(self, name: str) -> Document | None:
        return StateReader.load(self, name)

    def save(self, name: str, document: Document) -> None:
        pass

    def close(self) -> None:
        pass
