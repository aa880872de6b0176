"""Copying whole files: their content, their holes, and cleanup after a failure."""

import errno
import os

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file import new_file
from pyiscsi_target.storage.file.new_file import allocated_bytes, copy_file, replacement_for

MIB = 1 << 20


@pytest.fixture
def source(tmp_path):
    """A 64 MiB sparse file with two runs of data."""
    path = tmp_path / "source.img"
    with open(path, "wb") as file:
        file.truncate(64 * MIB)
        for offset in (0, 40 * MIB + 4096):
            file.seek(offset)
            file.write(b"data" * 3 * MIB)
    path.chmod(0o640)
    return path


@pytest.mark.slow
def test_a_copy_has_the_data_and_the_holes(source, tmp_path):
    target = tmp_path / "target.img"
    target.write_bytes(b"before")
    copy_file(source, target)
    assert target.read_bytes() == source.read_bytes()
    assert allocated_bytes(target) == allocated_bytes(source) == 24 * MIB
    assert target.stat().st_mode == source.stat().st_mode
    assert sorted(path.name for path in tmp_path.iterdir()) == ["source.img", "target.img"]


@pytest.mark.slow
def test_copy_is_not_written_to_an_existing_temporary_file(source, tmp_path):
    """Another user of the directory can predict the temporary name."""
    target, other = tmp_path / "target.img", tmp_path / "other"
    replacement_for(target).write_bytes(b"open")
    with open(replacement_for(target), "rb") as already_open:
        copy_file(source, target)
        assert already_open.read() == b"open"
    other.write_bytes(b"linked")
    replacement_for(target).symlink_to(other)
    copy_file(source, target)
    assert other.read_bytes() == b"linked"
    assert not target.is_symlink()


def test_copy_shares_blocks_if_it_can(source, tmp_path, monkeypatch):
    def share(source, target):
        os.write(target, b"shared")
        return True

    monkeypatch.setattr(new_file, "share_blocks", share)
    copy_file(source, tmp_path / "target.img")
    assert (tmp_path / "target.img").read_bytes() == b"shared"


def test_full_file_system_keeps_the_old_target(source, tmp_path, monkeypatch):
    target = tmp_path / "target.img"
    target.write_bytes(b"before")

    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(new_file, "share_blocks", lambda *_: False)
    monkeypatch.setattr(os, "write", full)
    with pytest.raises(StorageError, match=r"target.img: No space left") as refused:
        copy_file(source, target)
    assert refused.value.fault is StorageFault.OUT_OF_SPACE
    assert target.read_bytes() == b"before"
    assert len(list(tmp_path.iterdir())) == 2


def test_missing_source_fails_with_missing(tmp_path):
    for act in (
        lambda: copy_file(tmp_path / "a", tmp_path / "b"),
        lambda: allocated_bytes(tmp_path / "a"),
    ):
        with pytest.raises(StorageError) as refused:
            act()
        assert refused.value.fault is StorageFault.MISSING
    assert not list(tmp_path.iterdir())
