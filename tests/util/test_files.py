"""Retries of Windows' errors. `tests/windows/files_in_use.py` provokes the real ones."""

import errno
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import pyiscsi_target
from pyiscsi_target.util import files

ACCESS_DENIED, SHARING_VIOLATION = 5, 32


@pytest.fixture
def pauses(monkeypatch):
    """Record the pauses between attempts instead of sleeping."""
    slept = []
    clock = SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept))
    monkeypatch.setattr(files, "time", clock)
    return slept


@pytest.fixture
def file(tmp_path):
    (tmp_path / "file").write_text("old")
    return tmp_path / "file"


def refuse(monkeypatch, method, code, times=1_000_000):
    original, left = getattr(Path, method), iter(range(times))

    def call(*arguments):
        if next(left, None) is None:
            return original(*arguments)
        error = PermissionError(errno.EACCES, "Permission denied")
        error.winerror = code
        raise error

    monkeypatch.setattr(Path, method, call)


@pytest.mark.parametrize("code", [ACCESS_DENIED, SHARING_VIOLATION])
def test_replace_succeeds_once_the_other_program_has_closed_the_file(
    file, code, pauses, monkeypatch
):
    new = file.with_name("new")
    new.write_text("new")
    refuse(monkeypatch, "replace", code, times=3)
    files.replace(new, file)
    assert file.read_text() == "new"
    assert pauses


def test_file_that_stays_open_is_reported_as_in_use(file, pauses, monkeypatch):
    refuse(monkeypatch, "unlink", SHARING_VIOLATION)
    with pytest.raises(files.FileInUse) as raised:
        files.remove(file)
    assert (raised.value.errno, raised.value.filename) == (errno.EBUSY, str(file))
    assert sum(pauses) == pytest.approx(files.RETRY_S, abs=0.2)


def test_missing_permission_is_not_reported_as_in_use(file, pauses, monkeypatch):
    refuse(monkeypatch, "unlink", ACCESS_DENIED)
    with pytest.raises(PermissionError):
        files.remove(file)


def test_errors_of_other_systems_are_not_retried(file, pauses, monkeypatch):
    refuse(monkeypatch, "unlink", None)
    with pytest.raises(PermissionError):
        files.remove(file)
    assert not pauses


async def test_retries_never_sleep_on_an_event_loop(file, pauses, monkeypatch):
    refuse(monkeypatch, "unlink", SHARING_VIOLATION)
    with pytest.raises(files.FileInUse):
        files.remove(file)
    assert not pauses


@pytest.mark.slow
def test_package_renames_and_deletes_files_only_through_this_module():
    """A direct call fails on Windows whenever a virus scanner has the file open."""
    direct = re.compile(
        r"\.(unlink|rename)\(|\bos\.(remove|replace)\(|\bshutil\.(rmtree|move)\("
        r"|^ *[\w.()]+\.replace\([\w./ ]+\)$",  # `str.replace` has two arguments and a result
        re.MULTILINE,
    )
    package = Path(pyiscsi_target.__file__).parent
    found = [
        f"{path.relative_to(package)}: {match[0].strip()}"
        for path in package.rglob("*.py")
        if path not in (Path(files.__file__), package / "privileges/root_files.py")
        for match in direct.finditer(path.read_text(encoding="utf-8").replace("files.rename(", ""))
    ]
    assert not found


def test_entries_below_a_directory_exclude_what_is_behind_a_junction(tmp_path, monkeypatch):
    """To `lstat` and `rglob`, a junction is a directory. Only `readlink` reveals it."""
    junction, other = tmp_path / "backup/junction", tmp_path / "backup/other"
    for directory in (junction, other):
        directory.mkdir(parents=True)
        (directory / "file").touch()
    monkeypatch.setattr(files, "is_link", lambda path: path == junction)
    assert sorted(files.entries_below(tmp_path / "backup")) == [junction, other, other / "file"]
    assert [*files.entries_below(junction)] == []
