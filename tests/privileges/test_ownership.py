"""What root gives to another user when a command keeps root's rights."""

import os
import re
from contextlib import suppress
from pathlib import Path

import pytest

import pyiscsi_target
from pyiscsi_target.util.permissions import give_to_owner, open_for_owner
from tests.support.system.capabilities import CHOWN, needs


@needs(CHOWN)
def test_root_hands_over_only_what_it_has_created(tmp_path):
    directory, marker = tmp_path / "lab", tmp_path / "marker"
    directory.mkdir()
    os.chown(directory, 1234, 1234)
    marker.touch()
    (directory / "symbolic").symlink_to(marker)
    (directory / "dangling").symlink_to(tmp_path / "missing")
    (directory / "hard").hardlink_to(marker)
    for name in ("new", "symbolic", "dangling", "hard"):
        with suppress(OSError):
            os.close(open_for_owner(directory / name, os.O_WRONLY | os.O_CREAT))
    for name in ("symbolic", "hard"):
        give_to_owner(directory / name, directory)
    assert ((directory / "new").stat().st_uid, marker.stat().st_uid) == (1234, 0)
    assert not (tmp_path / "missing").exists()


@pytest.mark.slow
def test_only_one_function_changes_an_owner():
    package = Path(pyiscsi_target.__file__).parent
    call = re.compile(r"\.[fl]?chown\(")
    users = [file for file in package.rglob("*.py") if call.search(file.read_text())]
    assert users == [package / "linux/walk.py"]
