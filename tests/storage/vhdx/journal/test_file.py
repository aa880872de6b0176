"""Which files are read, replaced or removed as the journal of an image."""

import errno
import os

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.vhdx.journal import file as journal_file
from pyiscsi_target.storage.vhdx.journal.file import JournalFile, discard_journal, journal_path
from pyiscsi_target.storage.vhdx.journal.records import JOURNAL_BYTES
from tests.support.system.capabilities import CHOWN, needs


@pytest.fixture
def image(tmp_path):
    return tmp_path / "child.vhdx"


@pytest.fixture
def journal(image):
    file = FileIo(os.open(image, os.O_RDWR | os.O_CREAT, 0o600), str(image))
    yield JournalFile(file)
    file.close_blocking()


def test_file_that_is_too_large_is_rejected(image, journal):
    journal_path(image).touch()
    os.truncate(journal_path(image), JOURNAL_BYTES + 1)
    with pytest.raises(StorageError, match="too large"):
        journal.read()


@needs(CHOWN)
def test_journal_in_a_sticky_directory_needs_a_trusted_owner(image, journal, monkeypatch):
    journal_path(image).write_bytes(b"records")
    os.chown(journal_path(image), 1234, -1)
    assert journal.read() == b"records"
    image.parent.chmod(0o1777)
    with pytest.raises(StorageError, match="another user"):
        journal.read()
    os.chown(image, 1234, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 5678)
    for owner in (0, 1234, 5678):
        os.chown(journal_path(image), owner, -1)
        assert journal.read() == b"records"


def test_unreadable_journal_is_not_taken_for_a_missing_one(image, journal, monkeypatch):
    def deny(path, flags):
        raise PermissionError(errno.EACCES, "Permission denied")

    journal_path(image).touch()
    monkeypatch.setattr(journal_file.files, "open_file", deny)
    with pytest.raises(StorageError, match="may hold the last writes"):
        journal.read()


def test_journal_of_a_replacement_is_not_removed(image, journal):
    journal_path(image).touch()
    journal.read()
    journal_path(image).rename(image.with_name("moved"))
    journal_path(image).touch()
    journal.remove()
    assert journal_path(image).exists()
    discard_journal(image)
    assert not journal_path(image).exists()


async def test_new_journal_replaces_the_one_that_was_read(image, journal):
    journal_path(image).write_bytes(b"records")
    journal.read()
    created = await journal.create()
    await created.close()
    assert journal.read() == bytes(JOURNAL_BYTES)


async def test_no_journal_is_created_for_an_image_that_was_replaced(image, journal):
    image.rename(image.with_name("moved"))
    image.touch()
    with pytest.raises(StorageError, match="moved or replaced"):
        await journal.create()


async def test_journal_that_cannot_be_completed_is_removed(image, journal, monkeypatch):
    def fail(fd, length_bytes):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(journal_file, "set_length", fail)
    with pytest.raises(StorageError):
        await journal.create()
    assert not journal_path(image).exists()
