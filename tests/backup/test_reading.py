"""A restore reads ahead in each file of a chain, so that a hard disk seeks less."""

import asyncio
import errno
import os
import random
from itertools import groupby

import pytest

from pyiscsi_target.backup import reading
from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.backup.manifest import Check
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.blocks.reader import BlockReader
from tests.support.storage.backups import Lab
from tests.support.storage.images import KIB, MIB

pytestmark = pytest.mark.skipif(not hasattr(os, "posix_fadvise"), reason="needs posix_fadvise")

CHUNK = 16 * KIB
NIGHTS = [  # the ranges that each backup has, as (offset, length)
    [(0, 4 * MIB)],
    [(CHUNK, 2 * CHUNK), (MIB, CHUNK), (2 * MIB + CHUNK, CHUNK)],
    [(2 * CHUNK, CHUNK), (MIB, MIB), (3 * MIB + CHUNK, CHUNK)],
]


@pytest.fixture
def chain(tmp_path):
    """Return the newest image of a chain of backups, and the disk's content in each backup."""
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    data, contents, source = bytearray(4 * MIB), [], random.Random(1)
    for ranges in NIGHTS:
        for offset, length in ranges:
            data[offset : offset + length] = source.randbytes(length)
        (lab.directory / "a.img").write_bytes(data)
        contents.append(bytes(data))
        lab.back_up("--format", "vhdx")
    newest = max(backups_in(lab.destination), key=lambda backup: backup.path)
    return newest.images["a"], contents


async def intact_content(image):
    check = Check(time_s=0)
    pieces = [bytes(piece.data) async for piece in reading.read_image(image, check)]
    assert not check.is_damaged
    return b"".join(pieces)


@pytest.mark.slow
def test_each_file_is_read_ahead_in_turn_and_only_where_it_is_needed(chain, monkeypatch):
    image, (oldest, middle, newest) = chain
    hints = []

    def record(fd, offset, length, advice):
        if advice == os.POSIX_FADV_WILLNEED:
            assert length <= 128 * KIB
            hints.append((fd, os.pread(fd, length, offset)))
        elif advice == os.POSIX_FADV_DONTNEED and length == 0:
            assert not hints  # the caches are dropped first

    monkeypatch.setattr(reading, "_AHEAD_BLOCKS", 3)
    monkeypatch.setattr(os, "posix_fadvise", record)
    assert asyncio.run(intact_content(image)) == newest
    turns = [b"".join(data for _, data in turn) for _, turn in groupby(hints, lambda hint: hint[0])]
    assert turns == [
        newest[2 * CHUNK : 3 * CHUNK] + newest[MIB : 2 * MIB],
        middle[CHUNK : 2 * CHUNK] + middle[2 * MIB + CHUNK : 2 * MIB + 2 * CHUNK],
        oldest[:MIB] + oldest[2 * MIB : 3 * MIB],
        newest[3 * MIB + CHUNK : 3 * MIB + 2 * CHUNK],
        oldest[3 * MIB :],
    ]


def test_nothing_is_read_ahead_on_fuse(chain, monkeypatch):
    image, contents = chain
    advised = []
    monkeypatch.setattr(reading, "file_system_type", lambda fd: reading.FUSE)
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: advised.append(arguments[-1]))
    assert asyncio.run(intact_content(image)) == contents[-1]
    assert os.POSIX_FADV_WILLNEED not in advised


def test_errors_while_reading_ahead_damage_nothing(chain, monkeypatch):
    def reject(fd, offset, length, advice):
        if advice == os.POSIX_FADV_WILLNEED:
            raise OSError(errno.EIO, "Input/output error")

    def fail(image, offset, end):
        raise StorageError(StorageFault.MEDIUM, "a bitmap has a bad sector")

    image, contents = chain
    monkeypatch.setattr(os, "posix_fadvise", reject)
    assert asyncio.run(intact_content(image)) == contents[-1]
    monkeypatch.setattr(BlockReader, "own_pieces", fail)
    assert asyncio.run(intact_content(image)) == contents[-1]
