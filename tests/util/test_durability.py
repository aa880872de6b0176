import errno
import os
from contextlib import nullcontext

import pytest

from pyiscsi_target.util import durability as durability_module
from pyiscsi_target.util.durability import sync_directory, sync_file


@pytest.mark.parametrize(
    ("hidden", "called"),
    [((), "fdatasync"), (("fdatasync",), "fsync")],
)
def test_fdatasync_is_preferred_to_fsync(monkeypatch, hidden, called):
    seen: list[tuple[str, int]] = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: seen.append(("fdatasync", fd)), raising=False)
    monkeypatch.setattr(os, "fsync", lambda fd: seen.append(("fsync", fd)))
    for name in hidden:
        monkeypatch.delattr(os, name)
    sync_file(7)
    assert seen == [(called, 7)]


def test_macos_uses_full_fsync(monkeypatch):
    seen: list[tuple[int, int]] = []
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", lambda *call: seen.append(call))
    sync_file(7)
    assert seen == [(7, 51)]


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL])
def test_macos_falls_back_to_fsync(monkeypatch, code):
    """SMB and NTFS volumes do not support F_FULLFSYNC, and macOS has no `fdatasync`."""
    seen: list[int] = []

    def refuse(fd, request):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", refuse)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", seen.append)
    sync_file(7)
    assert seen == [7]


def test_macos_does_not_retry_after_an_io_error(monkeypatch):
    """The drive reports it only once, so a second sync would hide it."""

    def fail(fd, request):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", fail)
    monkeypatch.setattr(os, "fsync", lambda fd: pytest.fail("synced again"))
    with pytest.raises(OSError, match="Input/output error"):
        sync_file(7)


@pytest.mark.parametrize(("code", "is_error"), [(errno.EINVAL, False), (errno.EIO, True)])
def test_directory_sync_ignores_only_unsupported_errors(tmp_path, monkeypatch, code, is_error):
    def refuse(fd):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", refuse)
    with pytest.raises(OSError, match=os.strerror(code)) if is_error else nullcontext():
        sync_directory(tmp_path)


def test_windows_uses_fsync(monkeypatch):
    seen: list[int] = []
    monkeypatch.setattr(durability_module, "fcntl", None)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", seen.append)
    sync_file(7)
    assert seen == [7]
