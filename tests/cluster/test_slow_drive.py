"""A node with a deep queue on a slow drive does not delay another node or a failover for long."""

import pytest

from tests.support.scenarios.slow_drive import DEPTH, IMAGE_BYTES, WRITE_S, waits_behind_a_busy_node
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB
from tests.support.system.slow_flush import slow_flush_file_system


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk.img", "disk.vhdx"])
async def test_a_write_and_a_preempt_wait_for_few_of_128_outstanding_writes(tmp_path, name):
    disk = {"size": IMAGE_BYTES}
    with (
        slow_flush_file_system(
            tmp_path, write_s=WRITE_S, size_bytes=96 * MIB, populate=lambda mounted: None
        ) as mounted,
        serving(Setup({"disk": {"path": mounted / name, **disk}}), tmp_path) as server,
    ):
        writes, preempt = await waits_behind_a_busy_node(server, writes=2)
    # Responses come in groups, so the count includes writes that the drive had already finished.
    assert max(wait.behind for wait in (*writes, preempt)) < DEPTH // 2
