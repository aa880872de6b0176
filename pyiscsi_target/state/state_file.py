"""Reading and writing a single file of the state store.

A file contains JSON, padded with spaces so that the content can grow without allocating space, and
is overwritten in place. All future formats must keep the envelope (`format`, and a `sha256` of
everything else), so that a file from a newer version can be distinguished from a damaged one.
"""

import contextlib
import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from ..storage.file.allocation import overwrite_in_place
from ..util.durability import replacing, sync_file
from ..util.errors import ExpectedError
from ..util.failures import Failure, failure_of
from ..util.files import exists, is_dir, is_file, open_file, read_file
from ..util.os_errors import reason
from ..util.permissions import open_for_owner

Document = dict[str, Any]

FORMAT = 2  # increment if older versions would misread a document
OLD_FORMAT = 1  # the former layout: one file per document, plus a copy of its previous version
SPACE_BYTES = 32 << 10  # minimum size of a file: about 170 registrations


class StateError(ExpectedError):
    """The state directory cannot be used; the message names the file and the reason."""


class DamagedState(StateError):
    """The content of a document is lost."""


@dataclass(frozen=True, slots=True)
class Copy:
    """The content of one of a document's two state files.

    Each save increases `sequence`, which is 0 in files of the old format.
    """

    sequence: int
    document: Document


def read_copy(path: Path) -> Copy:
    """Read a file. Raises FileNotFoundError, DamagedState, and StateError.

    A plain StateError means that the file may be intact but cannot be read now.
    """
    try:
        # Another user's config may lead to a pipe or a device, and reading those may never end.
        if exists(path) and not (is_file(path) or is_dir(path)):
            raise StateError(f"{path}: is not a regular file")
        raw = read_file(path)
    except FileNotFoundError:
        raise
    except OSError as error:
        kind = DamagedState if failure_of(error) is Failure.DAMAGED else StateError
        raise kind(f"{path}: {reason(error)}") from error
    return decode(raw, str(path))


def decode(raw: bytes, name: str) -> Copy:
    """Parse the content of the file `name`. Raises DamagedState and StateError."""
    try:
        return _decode(raw, name)
    except RecursionError:
        raise DamagedState(f"{name}: nested too deeply") from None
    except ValueError as error:
        raise DamagedState(f"{name}: {error}") from error


def encode(sequence: int, document: Document | None) -> bytes:
    """Return the file content for a document. None marks the document as lost."""
    envelope: Document = {"format": FORMAT, "sequence": sequence, "content": document}
    envelope["sha256"] = _digest(envelope)
    return (json.dumps(envelope, sort_keys=True, indent=1) + "\n").encode()


def _decode(raw: bytes, name: str) -> Copy:
    envelope = json.loads(raw)
    if not isinstance(envelope, dict):
        raise ValueError("not a state file")
    digest, document = envelope.pop("sha256", None), envelope.get("content")
    version = envelope.get("format")
    if digest != _digest(document if version == OLD_FORMAT else envelope):
        raise ValueError("checksum mismatch")
    if version not in (OLD_FORMAT, FORMAT):
        raise StateError(
            f"{name}: was written in format {version} by a newer version of pyiscsi-target; this"
            f" version reads formats up to {FORMAT}. Use the newer version"
        )
    if not isinstance(document, dict):
        raise ValueError("its content is lost")
    return Copy(0 if version == OLD_FORMAT else int(envelope["sequence"]), document)


def _digest(value: object) -> str:
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def write_copy(path: Path, content: bytes) -> None:
    """Write a file durably. Raises OSError, in which case the file may be damaged.

    The file is overwritten in place, which needs no disk space. If it is missing, too small, or
    cannot be overwritten, a new file replaces it.
    """
    with contextlib.suppress(OSError):
        if _overwrite(path, content):
            return
    _replace(path, content)


def _overwrite(path: Path, content: bytes) -> bool:
    """Overwrite the file in place. Return False, leaving it unchanged, if it is too small."""
    with open(path, "r+b", buffering=0, opener=open_file) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        if size_bytes < max(len(content), SPACE_BYTES):
            return False
        _write(file, content.ljust(size_bytes))
        sync_file(file.fileno())
    return True


def _replace(path: Path, content: bytes) -> None:
    size_bytes = SPACE_BYTES
    while size_bytes < len(content):
        size_bytes *= 2
    with replacing(path, path.with_name(f"{path.name}.new"), open_for_owner) as file:
        overwrite_in_place(file.fileno())
        _write(file, content.ljust(size_bytes))


def _write(file: BinaryIO, content: bytes) -> None:
    rest = memoryview(content)
    while rest:
        rest = rest[file.write(rest) :]
