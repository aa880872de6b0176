"""Reads and replaces a history file: JSON records, one per line, compressed with gzip.

The checksum of gzip detects damage. Records are encoded one at a time, so that the calling thread
does not keep the interpreter lock from the event loop. Everything here blocks.
"""

import errno
import gzip
import json
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ....util.durability import replacing
from ....util.files import remove
from ....util.permissions import open_for_owner
from ....util.regular_file import open_regular
from ....util.spare_space import has_plenty_of_space

MAX_BYTES = 32 << 20  # uncompressed
DAMAGE = (ValueError, TypeError, LookupError, RecursionError, EOFError, zlib.error)
"""What reading or interpreting a damaged file raises, besides OSError."""


def read_records(path: Path) -> list[Any]:
    """Return the records of a file, or none if it is missing. Raises OSError and DAMAGE."""
    try:
        with open_regular(path) as file, gzip.open(file) as unpacked:
            content = unpacked.read(MAX_BYTES + 1)
    except FileNotFoundError:
        return []
    if len(content) > MAX_BYTES:
        raise ValueError("too large")
    return [json.loads(line) for line in content.splitlines()]


def write_records(path: Path, records: Iterable[object]) -> None:
    """Replace a file. Raises OSError."""
    lines = "\n".join(json.dumps(record, separators=(",", ":")) for record in records)
    write_new(path, gzip.compress(lines.encode(), compresslevel=3))


def write_new(path: Path, content: bytes) -> None:
    """Replace a file, unless the disks or the config may need the space. Raises OSError."""
    temporary = path.with_name(f"{path.name}.new")
    # Delete a leftover before checking the free space, because that frees some.
    remove(temporary, missing_ok=True)
    if not has_plenty_of_space(path.parent, len(content)):
        raise OSError(errno.ENOSPC, "the file system is almost full")
    with replacing(path, temporary, open_for_owner, syncs_directory=False) as file:
        file.write(content)
