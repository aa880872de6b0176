"""The helpers that keep a busy machine from failing a test, or from hiding why it has failed."""

import asyncio
import time

import pytest

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.storage.open import open_image
from tests.support.servers import live as live_module
from tests.support.servers.live import config_of, serving

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_stopping", [False, True])
async def test_failed_test_releases_its_held_write_and_shows_its_error(tmp_path, is_stopping):
    stopping = []

    async def failing_test():
        async with serving(config_of(tmp_path), tmp_path) as live:
            peer = await live.log_in()
            store = live.hold()
            await peer.send(peer.scsi(write_16(0, 1), data=b"h" * 512, immediate_bytes=512)[1])
            await store.begun.get()
            if is_stopping:
                stopping.append(asyncio.create_task(live.drain()))
                await asyncio.sleep(0)
            raise AssertionError("its own error")

    with pytest.raises(AssertionError, match=r"^its own error$"):
        await failing_test()
    assert all(task.done() for task in stopping)
    open_image(tmp_path / "disk.img", read_only=False).close_blocking()  # it is no longer locked
    assert (tmp_path / "disk.img").read_bytes()[:512] == b"h" * 512


async def test_failed_test_shows_its_error_even_if_the_server_cannot_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(live_module, "STOP_AFTER_FAILURE_S", 0)
    servers = []

    async def failing_test():
        async with serving(config_of(tmp_path), tmp_path) as live:
            servers.append(live.app)
            monkeypatch.setattr(live.app, "drain", asyncio.Event().wait)
            raise AssertionError("its own error")

    with pytest.raises(AssertionError, match=r"its own error\n.*did not stop: TimeoutError"):
        await failing_test()
    monkeypatch.undo()
    await servers[0].drain()


async def test_steady_clock_times_out_a_hang_but_not_a_stall(steady_clock):
    async with asyncio.timeout(0.02):
        time.sleep(0.05)  # noqa: ASYNC251 - the stall
        await asyncio.sleep(0.001)
        with steady_clock.stopped():
            await asyncio.to_thread(time.sleep, 0.05)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.02)
