import os
import subprocess
import sys

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file import os_lock as lock
from pyiscsi_target.storage.file.os_lock import lock_image, probe_image
from tests.support.system.capabilities import QEMU_LOCKS, needs

OPEN = """
import os, sys
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file.os_lock import lock_image
shared = sys.argv[2] == "shared"
fd = os.open(sys.argv[1], os.O_RDONLY if shared else os.O_RDWR)
try:
    lock_image(fd, sys.argv[1], shared=shared)
except StorageError as error:
    sys.exit(error.fault.name)
"""


def open_image(path, *, shared):
    return os.open(path, os.O_RDONLY if shared else os.O_RDWR)


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "disk.img"
    path.write_bytes(bytes(4096))
    return path


@pytest.fixture(params=["bytes"] if os.name == "nt" else ["descriptions", "flock"])
def kind(request, monkeypatch):
    if request.param == "flock":
        monkeypatch.delattr("fcntl.F_OFD_SETLK")


@pytest.mark.usefixtures("kind")
@pytest.mark.parametrize("first_shared", [True, False])
@pytest.mark.parametrize("second_shared", [True, False])
def test_readers_share_and_writers_do_not(image, first_shared, second_shared):
    first = open_image(image, shared=first_shared)
    second = open_image(image, shared=second_shared)
    lock_image(first, "first", shared=first_shared)
    if first_shared and second_shared:
        lock_image(second, "second", shared=True)
    else:
        with pytest.raises(StorageError, match="second: in use by another process") as caught:
            lock_image(second, "second", shared=second_shared)
        assert caught.value.fault is StorageFault.BUSY
    os.close(first)
    lock_image(second, "second", shared=second_shared)
    os.close(second)


@pytest.mark.usefixtures("kind")
@pytest.mark.parametrize("alias", [os.symlink, os.link])
def test_every_name_of_a_file_is_locked(image, alias):
    other = image.with_name("other.img")
    alias(image, other)
    first, second = open_image(image, shared=False), open_image(other, shared=False)
    lock_image(first, "first", shared=False)
    with pytest.raises(StorageError):
        lock_image(second, "second", shared=False)
    os.close(first)
    os.close(second)


@pytest.mark.usefixtures("kind")
@pytest.mark.parametrize("shared", [True, False])
def test_probe_finds_readers_and_writers(image, shared):
    user, probe = open_image(image, shared=shared), open_image(image, shared=False)
    lock_image(user, "user", shared=shared)
    with pytest.raises(StorageError, match="probe: in use by another process"):
        probe_image(probe, "probe")
    os.close(user)
    probe_image(probe, "probe")
    os.close(probe)


def in_another_process(image, how):
    done = subprocess.run(
        [sys.executable, "-c", OPEN, image, how], capture_output=True, text=True, check=False
    )
    return done.stderr.strip()


@pytest.mark.slow
def test_another_process_sees_the_lock(image):
    fd = open_image(image, shared=False)
    lock_image(fd, "disk", shared=False)
    os.close(os.open(image, os.O_RDWR))  # closing another descriptor does not unlock
    assert in_another_process(image, "alone") == "BUSY"
    assert in_another_process(image, "shared") == "BUSY"
    os.close(fd)
    assert in_another_process(image, "alone") == ""


@pytest.mark.slow
def test_readers_share_across_processes(image):
    fd = open_image(image, shared=True)
    lock_image(fd, "disk", shared=True)
    assert in_another_process(image, "shared") == ""
    assert in_another_process(image, "alone") == "BUSY"
    os.close(fd)


@pytest.mark.slow
def test_a_lock_does_not_outlive_its_process(image):
    assert in_another_process(image, "alone") == ""
    fd = open_image(image, shared=False)
    lock_image(fd, "disk", shared=False)
    os.close(fd)


def test_missing_lock_support_logs_a_warning(image, monkeypatch, caplog):
    monkeypatch.setattr(lock, "fcntl", None)
    fd = open_image(image, shared=False)
    lock_image(fd, "disk", shared=False)
    os.close(fd)
    assert "disk: this file system has no locks" in caplog.text


@needs(QEMU_LOCKS)
def test_qemu_sees_the_lock_and_can_force_a_read(image):
    fd = open_image(image, shared=False)
    lock_image(fd, str(image), shared=False)

    def qemu_img(*arguments):
        try:
            return subprocess.run(
                ["qemu-img", *arguments], capture_output=True, check=False
            ).returncode
        except FileNotFoundError:
            pytest.skip("qemu-img is not installed")

    copy = image.with_name("copy.img")
    assert qemu_img("convert", "-O", "raw", image, copy) != 0
    assert qemu_img("resize", "-f", "raw", image, "1M") != 0
    assert qemu_img("convert", "-U", "-O", "raw", image, copy) == 0
    os.close(fd)
    assert qemu_img("resize", "-f", "raw", image, "1M") == 0
