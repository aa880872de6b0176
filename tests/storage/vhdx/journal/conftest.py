import asyncio
import copy

import pytest

from pyiscsi_target.storage.vhdx.journal import commits
from tests.support.storage.images import MIB
from tests.support.storage.journaled_drive import Drive, new_drive
from tests.support.storage.vhdx_disks import child_of_full_image, open_disk


class NoChance:
    """Replaces a drive's random numbers, so that it declines and delays no call."""

    def random(self):
        return 0.5

    def choice(self, options):
        return options[0]


@pytest.fixture(autouse=True)
def no_timed_commits(monkeypatch):
    monkeypatch.setattr(commits, "INTERVAL_S", 3600)


@pytest.fixture
def child(tmp_path):
    """An empty child of 4 MiB, whose parent is filled with 200."""
    child_of_full_image(tmp_path / "child.vhdx", 4 * MIB)
    return tmp_path / "child.vhdx"


@pytest.fixture(scope="session")
def empty_drive():
    return asyncio.run(new_drive(1))


@pytest.fixture
def steady_drive(empty_drive):
    """Like `new_drive`, but a file declines inline calls only while it is `slow`."""
    parent = open_disk(copy.copy(empty_drive.parent.file))
    return Drive(NoChance(), parent, empty_drive.image.content)
