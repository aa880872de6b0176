"""Commands that wait for memory, as task management sees them."""

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.server.limits import memory_budget
from tests.support.servers.live import config_of, serving

COMPLETE, NO_SUCH_TASK = 0, 1


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("function", [TaskManagement.ABORT_TASK, TaskManagement.ABORT_TASK_SET])
async def test_a_command_that_waits_for_memory_can_be_aborted(tmp_path, monkeypatch, function):
    """It is not executed, and later commands are."""
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 4096)
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.exhaust_memory()
        peer = await live.log_in()
        store = live.hold(held_from=0)
        first, read = peer.scsi(read_16(0, 128), read_bytes=65536)
        second, write = peer.scsi(write_16(0, 16), data=b"x" * 8192, immediate_bytes=8192)
        await peer.send(read, write)
        await store.begun.get()
        (connection,) = live.app.connections.open
        await live.until(lambda: len(connection._backlog) == 1)
        tag, request = peer.management(function, tag=second)
        await peer.send(request)
        await live.until(lambda: not connection._backlog)
        store.gate.set()
        assert (await peer.finish(tag)).pdu.response == COMPLETE
        if function is TaskManagement.ABORT_TASK:
            assert (await peer.finish(first)).status == 0
        assert (await peer.command(read_16(0, 8), read_bytes=4096)).data == bytes(4096)
        assert second not in peer.finished
        assert await peer.manage(TaskManagement.ABORT_TASK, tag=second) == NO_SUCH_TASK
