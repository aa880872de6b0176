"""QEMU computes with the limits that a disk reports, and aborts if they are inconsistent."""

import pytest

from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from tests.support.servers import server as test_server
from tests.support.servers.server import Setup
from tests.support.storage.images import MIB
from tests.support.system.qemu import QemuDisk, qemu_io


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("block_bytes", [32 * MIB, 256 * MIB])
def test_qemu_writes_zeroes_to_an_image_without_holes(serve, tmp_path, monkeypatch, block_bytes):
    """Such an image frees whole blocks only. 32 MiB is the default of VHDX."""
    monkeypatch.setattr(test_server, "PROGRAM", "tests.support.servers.like_windows")
    new = NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 1024 * MIB, block_bytes)
    create_image(tmp_path / "disk.vhdx", new)
    server = serve(Setup({"disk": {"path": tmp_path / "disk.vhdx"}}))
    written = ["write -P 5 0 8M", "write -P 6 300M 8M"]
    zeroed = ["write -z 1M 2M", "write -z -u 0 1M", "write -z 256M 300M", "discard 4M 2M"]
    read = ["read -P 0 0 3M", "read -P 5 3M 1M", "read -P 0 4M 2M", "read -P 5 6M 2M"]
    qemu_io(QemuDisk(server.url()), [*written, *zeroed, *read, "read -P 0 300M 8M"])
