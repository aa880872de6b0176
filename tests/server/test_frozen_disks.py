"""A disk whose file system is frozen, as during a backup, or unresponsive."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.server.limits import memory_budget
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.small_file_system import frozen, small_file_system

BLOCK = 512
NODES = [Initiator(f"iqn.2026-11.example.test:node{number}") for number in range(2)]
FROZEN, FREE = 0, 1  # LUNs


@pytest.mark.exhaustive(after=3)
@pytest.mark.parametrize("image", ["disk.img", "disk.vhd", "disk.vhdx"])
async def test_frozen_disk_does_not_stall_other_disks(tmp_path, image, io_engine):
    with small_file_system(tmp_path) as mounted:
        disks = {
            "frozen": {"path": str(mounted / image), "size": 16 * MIB, "space_warning": 0},
            "free": {"path": "free.img", "size": MIB},
        }
        async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
            portal = Portal(*live.address())
            waiting, working = [await Session.connect(portal, TARGET, node) for node in NODES]
            await waiting.ready(FROZEN)
            await working.ready(FREE)
            await waiting.write(FROZEN, 0, bytes(256 * BLOCK))  # the disk is known to be fast
            written = [os.urandom(8 * BLOCK) for _ in range(32)]
            with frozen(mounted):
                writes = [
                    asyncio.create_task(waiting.write(FROZEN, 8 * n, data, fua=n % 2 == 0))
                    for n, data in enumerate(written)
                ]
                for lba in range(100):
                    data = os.urandom(BLOCK)
                    await working.write(FREE, lba, data)
                    assert await working.read(FREE, lba, 1) == data
                assert not any(write.done() for write in writes)
            await asyncio.gather(*writes)
            assert await waiting.read(FROZEN, 0, 256) == b"".join(written)
            for session in (waiting, working):
                await session.close()


async def test_the_login_timeout_works_while_threads_hang(tmp_path, monkeypatch):
    """Requests for a disk on a dead NFS server occupy all threads of the event loop."""
    monkeypatch.setattr(memory_budget.MemoryBudget, "is_past_peak", lambda budget: True)
    released = threading.Event()
    async with serving(config_of(tmp_path, server={"login_timeout_s": 0.1}), tmp_path) as live:
        with ThreadPoolExecutor(1) as threads:
            asyncio.get_running_loop().set_default_executor(threads)
            hanging = asyncio.create_task(asyncio.to_thread(released.wait))
            try:
                peer = await live.connect()
                await peer.wait_closed()
            finally:
                released.set()
                await hanging
