"""A file's mark distinguishes it from a later file at the same path."""

from pathlib import Path

import pytest

from pyiscsi_target.storage.file.file_mark import file_mark


def test_mark_survives_writes_and_renames(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(b"1")
    mark = file_mark(path)
    assert mark is not None
    path.write_bytes(b"22")
    assert file_mark(path.rename(tmp_path / "b")) == mark
    path.write_bytes(b"1")
    assert file_mark(path) != mark


def test_new_file_with_a_reused_inode_gets_another_mark(tmp_path):
    """Birth times have a resolution of a few milliseconds."""
    path = tmp_path / "a"
    path.touch()
    mark = file_mark(path)

    def created_again():
        path.unlink()
        path.touch()
        return file_mark(path)

    assert any(created_again() != mark for _ in range(100_000))


@pytest.mark.parametrize("path", ["/dev/null", "/no/such/file"])
def test_device_and_missing_file_have_no_mark(path):
    assert file_mark(Path(path)) is None
