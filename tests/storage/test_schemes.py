"""What a disk's `path` stands for."""

from pathlib import Path

import pytest

from pyiscsi_target.storage.schemes import is_device_path


@pytest.mark.parametrize(
    ("path", "is_device"), [("/dev/sdz", True), ("/dev/shm/a.img", False), ("/srv/a.img", False)]
)
def test_only_shared_memory_below_dev_holds_files(path, is_device):
    assert is_device_path(Path(path)) == is_device
