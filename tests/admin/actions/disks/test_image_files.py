"""Snapshots of several images in one operation."""

import pytest

from pyiscsi_target.admin.control import ControlError
from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.support.storage.snapshots import change_snapshots


@pytest.fixture(params=[".img", ".vhd", ".vhdx"])
def images(request, tmp_path):
    found = [tmp_path / f"{name}{request.param}" for name in ("a", "b")]
    for image in found:
        create_image(image, NewImage(format_of(image), ImageKind.DYNAMIC, 8 << 20))
    return found


def names(images):
    return [[snapshot.name for snapshot in list_snapshots(image)] for image in images]


@pytest.mark.slow(after=1)
def test_a_snapshot_is_taken_of_all_images_or_of_none(images):
    last = images[1]
    obstacles = [
        last.with_name(f".{name}.tmp{last.suffix}") for name in (last.name, f"b@one{last.suffix}")
    ]
    for directory in obstacles:
        directory.mkdir()
    with pytest.raises(ControlError):
        change_snapshots("snapshot", images, "one")
    assert names(images) == [[], []]
    for directory in obstacles:
        directory.rmdir()
    change_snapshots("snapshot", images, "one")
    assert names(images) == [["one"], ["one"]]


def test_nothing_changes_if_one_image_has_no_such_snapshot(images):
    change_snapshots("snapshot", images[:1], "one")
    for change in ("restore", "delete-snapshot"):
        with pytest.raises(StorageError, match="no such snapshot of b"):
            change_snapshots(change, images, "one")
    assert names(images) == [["one"], []]
