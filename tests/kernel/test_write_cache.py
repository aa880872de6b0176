"""Linux turns the write cache off, stops flushing, and never reads the caching page again."""

import asyncio

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.iscsi.constants import TaskManagement
from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.open_iscsi import disk, log_in, log_out, serving_to
from tests.support.protocol.write_cache import has_write_cache
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(TEST_TIMEOUT_S)]


def has_cache_after_reset(server):
    """Reset the disk from another node, and return WCE."""

    async def reset():
        async with Session.connect(Portal(*server.address), TARGET, Initiator()) as node:
            await node.task_management(TaskManagement.LOGICAL_UNIT_RESET, 0)
            return await has_write_cache(node)

    return asyncio.run(reset())


@pytest.mark.exhaustive
def test_cache_stays_off_after_a_reset_and_a_restart(linux, tmp_path):
    setup = Setup({"data": {"path": tmp_path / "data.img", "size": "8 MiB"}})
    with serving(setup, tmp_path) as server:
        linux.connect(server.portal)
        log_in(linux)
        device = disk(linux)
        block = f"/sys/block/$(basename $(readlink -f {device}))"
        cache_type = f"$(echo {block}/device/scsi_disk/*/cache_type)"
        write = f"dd if=/dev/zero of={device} bs=4k count=1 oflag=direct"
        linux.run(f"echo 'write through' > {cache_type}")
        assert not has_cache_after_reset(server)
        linux.run(write)
        linux.disconnect()
        server.process.kill()
    with serving_to(linux, setup, tmp_path) as server:
        linux.run(f"{write} && grep -q 'write through' {block}/queue/write_cache")
        assert not has_cache_after_reset(server)
        linux.run(write)
        linux.run(f"echo 'write back' > {cache_type}")
        linux.run(f"grep -q 'write back' {block}/queue/write_cache")
        assert has_cache_after_reset(server)
        log_out(linux)
