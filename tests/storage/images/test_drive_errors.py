"""An error of the drive is no answer about an image or its snapshots."""

import errno
import os
from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.file_mark import file_mark
from pyiscsi_target.storage.file.locks import is_locked, open_locked
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images import orphans, snapshots
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.snapshot_metadata import (
    Label,
    label_file,
    read_label,
    require_no_snapshot,
    snapshots_among,
)
from pyiscsi_target.util.files import entries_below, is_drive_error, is_link, may_exist
from pyiscsi_target.util.similar_names import SimilarNames
from tests.support.storage.images import MIB
from tests.support.system.failing_calls import REASON, failing, raises_drive_error


@pytest.fixture
def image(tmp_path):
    create_image(tmp_path / "data.vhdx", NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, MIB))
    return tmp_path / "data.vhdx"


@pytest.fixture
def snapshot(image):
    return snapshots.take_snapshot(image, "old").path


@pytest.mark.parametrize(
    ("call", "question"),
    [
        ("stat", file_mark),
        ("readlink", is_link),
        ("listdir", lambda path: [*SimilarNames().of(path / "missing")]),
        ("listdir", lambda path: [*entries_below(path)]),
    ],
)
def test_question_about_an_unreachable_directory_has_no_answer(tmp_path, call, question):
    with failing(tmp_path, call), raises_drive_error():
        question(tmp_path)


def test_unreachable_file_may_exist_and_is_not_known_to_be_locked(tmp_path):
    with failing(tmp_path):
        assert may_exist(tmp_path / "missing")
        assert not is_locked(tmp_path / "missing")


def test_lock_of_another_program_is_no_error_of_the_drive(image):
    fd = open_locked(image, os.O_RDWR, shared=False)
    try:
        with pytest.raises(StorageError) as raised:
            open_locked(image, os.O_RDWR, shared=False)
    finally:
        os.close(fd)
    assert not is_drive_error(raised.value)


def test_one_error_does_not_make_a_drive_dead(image):
    with failing(image, times=1):
        assert orphans.identity_unless_dead(image) == orphans.identity(image)


def test_unreachable_label_is_not_empty(snapshot):
    with failing(label_file(snapshot)), raises_drive_error():
        read_label(snapshot)


def test_file_next_to_an_unreachable_image_may_be_its_snapshot(image, snapshot):
    with failing(image, "stat"), raises_drive_error():
        require_no_snapshot(snapshot)


@pytest.mark.skipif(not hasattr(os, "getxattr"), reason="this Python has no extended attributes")
def test_writable_file_whose_attribute_is_unreachable_may_be_a_snapshot(image, snapshot):
    snapshot.chmod(0o600)
    with failing(snapshot, "getxattr"), raises_drive_error():
        snapshots_among(image, [snapshot])


def test_snapshot_that_cannot_be_reached_is_not_left_without_a_size(image, snapshot, monkeypatch):
    found = snapshots.list_snapshots(image)
    real = snapshots.open_image

    def open_failing(path, **options):
        with failing(path, "open"):
            return real(path, **options)

    monkeypatch.setattr(snapshots, "open_image", open_failing)
    with raises_drive_error():
        snapshots.snapshot_sizes(found)


def test_snapshot_keeps_its_label_if_a_later_step_fails(image, monkeypatch):
    def fail_once_taken(directory):
        if snapshot.exists() and not snapshot.samefile(image):
            raise OSError(errno.EHOSTDOWN, REASON, str(directory))

    snapshot = image.with_stem("data@new")
    monkeypatch.setattr(snapshots, "sync_directory", fail_once_taken)
    with raises_drive_error():
        snapshots.take_snapshot(image, "new", label=Label("described"))
    assert read_label(snapshot).description == "described"


def test_parent_is_not_missing_if_its_directory_cannot_be_listed(image):
    create_child(child := image.with_stem("child"), image)
    image.rename(image.with_stem("DATA"))
    with failing(image.parent, "listdir"), raises_drive_error():
        orphans.parent_of(child)


def test_damaged_namesake_does_not_hide_an_error_of_the_real_parent(image):
    (usb := image.parent / "usb").mkdir()
    create_child(usb / "child.vhdx", image, parent_folders=None)
    (usb / image.name).write_bytes(b"not an image")
    with failing(image, "stat"), raises_drive_error():
        orphans.parent_of(usb / "child.vhdx")


def test_directory_that_is_named_like_an_image_needs_no_parent(tmp_path):
    (directory := tmp_path / "old.vhdx").mkdir()
    assert orphans.parent_of(directory, strict=True) is None


def test_device_that_is_no_image_is_not_locked():
    assert not is_locked(Path(os.devnull))
