"""QEMU and sg3_utils offload copies between disks to the server (EXTENDED COPY)."""

import asyncio
import re
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.client import Portal, Session
from tests.interop.sg_devices import SgTools
from tests.support.servers.live import config_of, run_on_server_loop, serving
from tests.support.servers.server import TARGET
from tests.support.storage.images import MIB, random_image
from tests.support.system.process import run_tool

SIZE = 24 * MIB


class Copies:
    """A server with a full disk (LUN 0) and an empty one (LUN 1)."""

    def __init__(self, live, content):
        self.live = live
        self.content = content

    def statistics_of(self, lun):
        return self.live.app._units["one" if lun == 0 else "two"].statistics

    def url(self, lun):
        host, port = self.live.address()
        return f"iscsi://{host}:{port}/{TARGET}/{lun}"

    async def require_copy(self):
        """Nothing was read or written over the network, and both disks have the same content."""
        assert [self.statistics_of(lun).read_commands for lun in (0, 1)] == [0, 0]
        assert [self.statistics_of(lun).write_commands for lun in (0, 1)] == [0, 0]
        assert self.statistics_of(1).copied_bytes == SIZE
        same = ["qemu-img", "compare", "-f", "raw", "-F", "raw", self.content, self.url(1)]
        await asyncio.to_thread(run_tool, same)


@asynccontextmanager
async def two_disks(directory, other, *, holes):
    content = random_image(directory / "one.img", SIZE, holes=holes)
    disks = {"one": {"path": content}, "two": {"path": directory / other, "size": SIZE}}
    async with serving(config_of(directory, disks=disks), directory) as live:
        yield Copies(live, content)


@pytest.mark.slow
@pytest.mark.parametrize("other", ["two.img", "two.vhdx"])
def test_qemu_copies_a_disk_without_reading_it(tmp_path, other):
    async def run():
        async with two_disks(tmp_path, other, holes=False) as copies:
            command = ["qemu-img", "convert", "-n", "-C", "-f", "raw", "-O", "raw"]
            await asyncio.to_thread(run_tool, [*command, copies.url(0), copies.url(1)])
            await copies.require_copy()

    run_on_server_loop(run())


@pytest.mark.slow
def test_sg_xcopy_copies_a_disk(tmp_path):
    """It queries the limits, and uses the largest segment that they allow."""

    async def run():
        async with two_disks(tmp_path, "two.img", holes=True) as copies:
            portal = Portal(*copies.live.address())
            async with Session.connect(portal, TARGET) as session:
                for lun in (0, 1):
                    await session.ready(lun)
                tools = SgTools(session, tmp_path)
                async with tools.serving():
                    limits = await tools.run("sg_copy_results", "--params", "/dev/sg-lun-0")
                    assert re.search(r"Maximum segment length: 67108864 bytes", limits), limits
                    await tools.run("sg_xcopy", "if=/dev/sg-lun-0", "of=/dev/sg-lun-1", "bs=512")
            await copies.require_copy()

    run_on_server_loop(run())
