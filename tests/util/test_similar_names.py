"""A name that is nearly that of an existing file."""

import unicodedata
from pathlib import Path

import pytest

from pyiscsi_target.util.similar_names import SimilarNames


@pytest.mark.parametrize(
    ("there", "wanted"),
    [
        ("disks/data.img", "disks/Data.IMG"),
        ("disks/data.img", "disks/data.img "),
        ("disks/data.img ", "disks/data.img"),
        ("disks/data.img", "Disks/data.img"),
        (unicodedata.normalize("NFD", "Köln.img"), unicodedata.normalize("NFC", "köln.img")),
    ],
)
def test_it_is_found(tmp_path, there, wanted):
    file = tmp_path / there
    file.parent.mkdir(exist_ok=True)
    file.touch()
    assert list(SimilarNames().of(tmp_path / wanted)) == [file]


@pytest.mark.parametrize("wanted", ["data.img", "data2.img", "other/data.img", "data.img/x"])
def test_other_names_are_other_files(tmp_path, wanted):
    (tmp_path / "data.img").touch()
    assert list(SimilarNames().of(tmp_path / wanted)) == []


def test_each_folder_is_listed_once(tmp_path, monkeypatch):
    names = SimilarNames()
    assert list(names.of(tmp_path / "a.img")) == []
    monkeypatch.delattr("os.listdir")
    assert list(names.of(tmp_path / "b.img")) == []


def test_a_drive_that_is_away_has_no_similar_name(monkeypatch):
    """On Windows, the root of a path may be missing."""
    monkeypatch.setattr("os.path.lexists", lambda _: False)
    monkeypatch.setattr(Path, "is_dir", lambda _: False)
    assert list(SimilarNames().of(Path("/disks/data.img"))) == []
