"""The benchmark fills the page cache through the server."""

import pytest

from bench.cluster.servers import LoadGenerator, ServedDisk
from bench.cluster.workloads import Disk
from bench.targets import filled_image
from pyiscsi_target.admin.control import ask
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB

IMAGE_BYTES = 16 * MIB

pytestmark = pytest.mark.slow


@pytest.fixture
def disk(tmp_path):
    image = filled_image(tmp_path / "data.img", IMAGE_BYTES)
    with serving(Setup({"data": {"path": image}}), tmp_path) as server:
        yield ServedDisk(server, 0, image)


def test_server_reads_all_of_a_cached_disk(disk, tmp_path):
    disk.prepare(Disk.CACHED)
    (status,) = ask(tmp_path / "state", "status")["disks"]
    assert status["total"]["read_bytes"] == 512 + IMAGE_BYTES


def test_copy_overwrites_all_of_a_disk(disk, tmp_path):
    before = disk.image.read_bytes()
    LoadGenerator(tmp_path, "").copy_to(disk, IMAGE_BYTES)
    after = disk.image.read_bytes()
    assert all(before[at : at + MIB] != after[at : at + MIB] for at in range(0, IMAGE_BYTES, MIB))
