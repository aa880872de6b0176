"""Only an answer from the drive proves that a file is absent."""

import ast
import errno
import os
from pathlib import Path

import pytest

import pyiscsi_target
from pyiscsi_target.util import files

QUESTIONS = [
    files.exists, files.lexists, files.is_file, files.is_dir, files.is_symlink, files.entries_in,
    files.is_block_device,
]  # fmt: skip
BAD_NETWORK_PATH, BAD_NETWORK_NAME, NOT_READY, INVALID_NAME, VC_DISCONNECTED = 53, 67, 21, 123, 240


def failure(number, windows_code=None, path="file"):
    error = OSError(number, os.strerror(number), path)
    error.winerror = windows_code
    return error


def ask_during(error, question):
    def fail(*arguments, **options):
        raise error

    with pytest.MonkeyPatch.context() as patch:
        for call in ("stat", "scandir"):
            patch.setattr(os, call, fail)
        return question(Path("file"))


@pytest.mark.parametrize("question", QUESTIONS)
def test_impossible_path_is_absent(tmp_path, question):
    (tmp_path / "file").touch()
    for name in ("missing", "file/below", "x" * 300):
        assert not question(tmp_path / name)
    assert not ask_during(failure(errno.EINVAL, INVALID_NAME), question)


@pytest.mark.parametrize("question", QUESTIONS)
def test_drive_error_is_raised_even_for_a_neighbor(question):
    errors = [
        failure(errno.EIO),
        failure(errno.EHOSTDOWN),
        failure(errno.ENOENT, BAD_NETWORK_PATH),
        failure(errno.ENOENT, BAD_NETWORK_NAME),
        failure(errno.EACCES, NOT_READY),
        failure(errno.EINVAL, VC_DISCONNECTED),
    ]
    for error in errors:
        with pytest.raises(OSError, match="file"):
            ask_during(error, lambda path: files.if_visible(question, path))


@pytest.mark.parametrize("question", QUESTIONS)
def test_denial_is_raised_except_for_a_neighbor(question):
    with pytest.raises(PermissionError):
        ask_during(failure(errno.EACCES), question)
    assert not ask_during(failure(errno.EACCES), lambda path: files.if_visible(question, path))


PACKAGE = Path(pyiscsi_target.__file__).parent
DECIDING = [
    "admin/actions", "admin/handlers", "admin/jobs", "admin/last_backups", "backup", "cli/check.py",
    "cli/disk", "cli/restore.py", "cli/serve", "config/editing", "disks", "state", "storage",
    "util/durability.py", "util/files.py", "util/permissions.py", "util/similar_names.py",
]  # fmt: skip
HIDING_METHODS = {
    "exists", "glob", "is_block_device", "is_char_device", "is_dir", "is_fifo", "is_file",
    "is_socket", "is_symlink", "rglob", "walk",
}  # fmt: skip
HIDING_FUNCTIONS = {"exists", "isdir", "isfile", "islink", "lexists"}
# Where an error may count as an absent file, by file or function.
EXCEPTIONS = {
    "storage/devices/": "reads sysfs and /dev",
    "storage/file/allocation.py": "reads sysfs",
    "storage/file/drives.py": "reads sysfs",
    "admin/actions/backups/web_backups.py:disks_by_device": "only for a warning",
    "admin/jobs/destination.py:_remedy": "only words the advice for an error",
    "admin/jobs/snapshot_job.py": "an absent disk makes the job keep more",
}


def hides_errors(node):
    match node:
        case ast.Attribute(value=ast.Attribute(attr="path", value=ast.Name("os")), attr=name):
            return name in HIDING_FUNCTIONS
        case ast.Attribute(value=ast.Name("Path"), attr=name):
            return name in HIDING_METHODS
        # The methods of a `DirEntry` raise errors.
        case ast.Call(func=ast.Attribute(value=ast.Name("files" | "entry"))):
            return False
        case ast.Call(func=ast.Attribute(attr=name)):
            return name in HIDING_METHODS
    return False


def test_code_that_decides_about_data_uses_no_function_that_hides_errors():
    found = set()
    for part in DECIDING:
        for file in [PACKAGE / part] if part.endswith(".py") else (PACKAGE / part).rglob("*.py"):
            text = file.read_text()
            if not any(f".{name}" in text for name in HIDING_METHODS | HIDING_FUNCTIONS):
                continue
            for statement in ast.parse(text).body:
                if any(map(hides_errors, ast.walk(statement))):
                    name = getattr(statement, "name", "")
                    found.add(f"{file.relative_to(PACKAGE).as_posix()}:{name}")
    assert [place for place in found if not place.startswith((*EXCEPTIONS,))] == []
    assert [start for start in EXCEPTIONS if not any(p.startswith(start) for p in found)] == []
