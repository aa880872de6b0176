"""A reload that has to flush a disk that hangs. A sync that has begun cannot be cancelled."""

import asyncio
import threading

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.disks import changes
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.file.engine.aio import AioContext
from tests.support.servers.live import MIB, config_of, serving

DISKS = {"hanging": {"path": "hanging.img", "size": 4 * MIB}}


async def test_hanging_flush_does_not_block_later_reloads(tmp_path, monkeypatch):
    released = threading.Event()

    monkeypatch.setattr(AioContext, "acquire", lambda: None)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        live.allowed_error = "reload_failed"
        monkeypatch.setattr(blocking, "sync_file", lambda fd, *, whole=False: released.wait())
        monkeypatch.setattr(changes, "PREPARE_TIMEOUT_S", 0.1)
        state_dir = live.app.running.config.server.state_dir
        before = (tmp_path / "config.toml").read_text()
        through = {"hanging": {**DISKS["hanging"], "write_cache": False}}
        config_of(tmp_path, disks=through)
        try:
            with pytest.raises(ControlError, match='disk "hanging": timed out'):
                await asyncio.to_thread(ask, state_dir, "reload")
            (tmp_path / "config.toml").write_text(before)
            assert (await asyncio.to_thread(ask, state_dir, "reload"))["applied"]
        finally:
            released.set()
