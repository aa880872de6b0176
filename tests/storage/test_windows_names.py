"""Names that Windows does not allow, or silently treats as another name."""

import sys
from types import SimpleNamespace

import pytest

from pyiscsi_target.config.editing.edit import add_disk, edit_config
from pyiscsi_target.config.load import ConfigError
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file.new_file import new_file
from pyiscsi_target.storage.file_names import why_invalid
from tests.support.servers.live import config_of

INVALID = [
    *("NUL", "con.vhdx", r"aux\a.img", "COM1 .img", "lpt².img", r"\\.\PhysicalDrive1", r"\\.\C:"),
    *(r"\\.\aux\a.img", "data.vhdx:stream", "a?.img", 'a".img', "a.img.", r"C:\disks \a.img"),
]
VALID = [
    *("console.img", "com10.img", "a.con", r"..\.\a.img", "C:/Büro 1/a.img", "E:\\", "C:a.img"),
    *(r"\\server\c$\a.img", r"\\server\share", r"\\?\C:\a.img", r"\\.\C:\a.img"),
]


@pytest.fixture
def on_windows(monkeypatch):
    """Only the checks of names believe that they run on Windows."""
    monkeypatch.setattr("pyiscsi_target.storage.file_names.sys", SimpleNamespace(platform="win32"))


def test_only_invalid_names_are_rejected(on_windows):
    assert [path for path in INVALID + VALID if why_invalid(path)] == INVALID


@pytest.mark.skipif(sys.platform == "win32", reason="it describes other systems")
def test_other_systems_accept_these_names():
    assert not any(map(why_invalid, INVALID))


def test_file_with_an_invalid_name_is_not_created(tmp_path, on_windows):
    with pytest.raises(StorageError), new_file(tmp_path / "data.vhdx:stream"):
        pass
    assert not list(tmp_path.iterdir())


def test_config_accepts_an_invalid_name_only_if_the_file_exists(tmp_path, on_windows):
    disks = {"data": {"path": "aux.img", "size": 512}}
    with pytest.raises(ConfigError, match=r"disks\.data\.path"):
        config_of(tmp_path, disks=disks)
    (tmp_path / "aux.img").write_bytes(bytes(512))  # Windows 11 permits this name
    assert "data" in config_of(tmp_path, disks=disks).disks


@pytest.mark.parametrize("name", ["Disk", "aux", "nul.1"])
def test_disk_name_that_a_backup_cannot_store_is_rejected(tmp_path, on_windows, name):
    config_of(tmp_path)
    with edit_config(tmp_path / "config.toml") as edit:
        add_disk(edit.document, name, "other.img", 512, size_bytes=512)
        with pytest.raises(ConfigError, match=name):
            edit.write()
