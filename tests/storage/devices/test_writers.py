"""Images that the server's own kernel writes to without a lock."""

from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.devices import writers
from pyiscsi_target.storage.devices.writers import local_writers, recent_writers
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from tests.support.storage.images import MIB, sparse_image
from tests.support.system.loop_device import loop_device


@pytest.fixture
def image(tmp_path):
    return sparse_image(tmp_path / "my disk.img", MIB)


def writer_of(image):
    return local_writers(image)


def test_writable_loop_device_is_found_under_any_name_of_the_image(devices, image, tmp_path):
    loop = devices.add("loop3", ro="0", loop__backing_file=str(image), loop__autoclear="1")
    devices.mount(loop, "/mnt")
    (tmp_path / "link.img").symlink_to(image)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / image.name).hardlink_to(image)  # as seen through a bind mount
    for name in (image, tmp_path / "link.img", tmp_path / "other" / image.name):
        use = writer_of(name)
        assert str(use) == (
            f"{loop.node} can write to it: {loop.node} is mounted at /mnt; run: umount /mnt"
        )


def test_unmounted_loop_device_gets_a_detach_command(devices, image):
    """`losetup` creates one that stays until it is detached."""
    loop = devices.add("loop3", ro="0", loop__backing_file=str(image), loop__autoclear="0")
    assert str(writer_of(image)) == (
        f"{loop.node} can write to it; run: losetup --detach {loop.node}"
    )


def test_read_only_and_unrelated_loop_devices_are_ignored(devices, image, tmp_path):
    devices.add("loop1", ro="1", loop__backing_file=str(image))
    devices.add("loop2", ro="0")  # unused
    devices.add("loop3", ro="0", loop__backing_file=f"{image} (deleted)")  # was replaced
    other = sparse_image(tmp_path / "other.img", MIB)
    devices.add("loop4", ro="0", loop__backing_file=str(other))
    assert writer_of(image) is None


def test_loop_device_outside_a_container_is_found_through_the_bind_mount(devices, image):
    """/sys shows the path outside the container, which differs."""
    devices.add("loop3", ro="0", loop__backing_file=f"/srv/my disks/{image.name}")
    assert writer_of(image) is None
    devices.bind("/srv/my disks", image.parent)
    assert writer_of(image) is not None


def test_swap_file_gets_a_swapoff_command(devices, image):
    """Linux rejects all writes to it."""
    devices.swap("/my\\040disk.img")
    use = writer_of(image)
    assert use is not None
    assert use.command == f"swapoff '{image}'"


def test_unrelated_backing_files_are_not_accessed(devices, image, monkeypatch):
    """Their file systems may hang."""
    devices.add("loop1", ro="0", loop__backing_file="/hanging/other.img")
    monkeypatch.setattr(writers, "_is_same", lambda *files: pytest.fail(str(files)))
    assert writer_of(image) is None


def test_scan_is_cached_for_many_images(devices, image, monkeypatch):
    now_s = 10.0
    monkeypatch.setattr(writers, "monotonic", lambda: now_s)
    monkeypatch.setattr(writers, "_last_scan", (0.0, {}))
    assert recent_writers(image) is None
    devices.add("loop3", ro="0", loop__backing_file=str(image))
    assert recent_writers(image) is None
    now_s += 2
    assert recent_writers(image) is not None


def test_real_loop_device_blocks_opening_for_writing_only(tmp_path):
    image = tmp_path / "loop.img"
    with loop_device(tmp_path) as loop:
        assert_busy(image, f"{loop} can write to it; run: losetup --detach {loop}")
        with loop_device(tmp_path, image=loop) as upper:
            assert_busy(loop, f"{upper} can write to it")
        open_store(str(image), DiskRequest(base=Path(), read_only=True)).close_blocking()
        open_store(str(loop), DiskRequest(base=Path())).close_blocking()
    open_store(str(image), DiskRequest(base=Path())).close_blocking()


@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_child_is_rejected_while_a_loop_device_can_write_its_parent(tmp_path, suffix):
    """The data that the child inherits would change."""
    parent, child = tmp_path / f"golden{suffix}", tmp_path / f"child{suffix}"
    create_image(parent, NewImage(format_of(parent), ImageKind.FIXED, 4 * MIB))
    create_child(child, parent)
    with loop_device(tmp_path, image=parent):
        assert_busy(child, f"{parent}: in use on this machine")
    open_store(str(child), DiskRequest(base=Path())).close_blocking()


def assert_busy(image, reason):
    with pytest.raises(StorageError, match=reason) as raised:
        open_store(str(image), DiskRequest(base=Path()))
    assert raised.value.fault is StorageFault.BUSY
