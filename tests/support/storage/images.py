"""Disk images for tests and measurements."""

import asyncio
import random
from pathlib import Path

from pyiscsi_target.storage.base import BackingStore
from pyiscsi_target.storage.open import open_image

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30


def sparse_image(path: Path, size_bytes: int) -> Path:
    """Create a file that is one hole."""
    with path.open("wb") as file:
        file.truncate(size_bytes)
    return path


def random_image(path: Path, size_bytes: int, *, seed: int = 1, holes: bool = False) -> Path:
    """Make a file of random bytes from a seed. With `holes`, every third MiB is a hole."""
    source = random.Random(seed)
    with path.open("wb") as file:
        for index, offset in enumerate(range(0, size_bytes, MIB)):
            length = min(MIB, size_bytes - offset)
            if holes and index % 3 == 2:
                file.seek(length, 1)
            else:
                file.write(source.randbytes(length))
        file.truncate(size_bytes)
    return path


def content_of(path: Path) -> bytes:
    """Return the content of the disk. Needs a thread without an event loop."""
    with open_image(path, read_only=True) as disk:
        return bytes(content_of_open(disk))


def content_of_open(disk: BackingStore) -> bytearray:
    """Return the content of an open disk. Needs a thread without an event loop."""
    into = bytearray(disk.size_bytes)
    asyncio.run(disk.read(0, memoryview(into)))
    return into
