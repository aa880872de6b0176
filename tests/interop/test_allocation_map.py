"""QEMU reads the allocation map of a thin disk with GET LBA STATUS."""

import json
import subprocess

import pytest

from tests.support.servers.server import Setup
from tests.support.system.qemu import QemuDisk, qemu_io

KIB = 1 << 10


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["img", pytest.param("vhdx", marks=pytest.mark.slow)])
def test_qemu_img_map_reports_whole_granules(serve, tmp_path, suffix):
    size = 8196 * KIB  # ends within a granule
    server = serve(Setup({"thin": {"path": tmp_path / f"thin.{suffix}", "size": size}}))
    qemu_io(QemuDisk(server.url()), ["write 36k 4k", "write 1020k 8k", "write 8192k 4k", "flush"])

    def data_ranges(*options):
        command = ["qemu-img", "map", "--output=json", "-f", "raw", *options, server.url()]
        output = subprocess.run(command, capture_output=True, check=True, timeout=60).stdout
        return [(e["start"] // KIB, e["length"] // KIB) for e in json.loads(output) if e["data"]]

    assert data_ranges() == [(32, 32), (992, 64), (8192, 4)]
    assert data_ranges("--start-offset", "44k") == [(44, 20), (992, 64), (8192, 4)]
