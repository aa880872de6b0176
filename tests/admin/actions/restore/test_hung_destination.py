"""A restore whose destination hangs can be ended, although its process cannot even exit."""

import asyncio
import os
import signal
import sys
from contextlib import ExitStack

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.handlers.restore.transfer import Overwrite
from pyiscsi_target.admin.jobs import operations
from pyiscsi_target.admin.jobs import process as job_process
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.system.capabilities import FUSE
from tests.support.system.process import child, run_tool, tool

pytestmark = pytest.mark.slow


@pytest.fixture
def daemon(tmp_path):
    """The process that serves the directory `share`."""
    FUSE.require()
    directories = [tmp_path / "drive", tmp_path / "share"]
    for directory in directories:
        directory.mkdir()
    with child([tool("mergerfs"), "-f", "-o", "minfreespace=0", *directories]) as process:
        while not os.path.ismount(tmp_path / "share"):
            assert process.running, process.output
        try:
            yield process
        finally:
            run_tool(["umount", "--lazy", tmp_path / "share"])


@pytest.mark.parametrize("road", ["Cancel", "Ctrl-C"])
async def test_other_restore_runs_after_a_hung_one_was_ended(tmp_path, monkeypatch, daemon, road):
    file, folder, state = tmp_path / "config.toml", tmp_path / "share" / "a", tmp_path / "state"
    (tmp_path / "data.img").write_bytes(b"x" * 16 * MIB)
    disks, server = {"data": {"path": "data.img"}}, {"backup_folder": "share"}
    is_hung = asyncio.Event()

    def before_change(transfer):
        """Hang once data arrives, so that the restore has the backup's files open."""
        if not is_hung.is_set():
            daemon.send_signal(signal.SIGSTOP)
            is_hung.set()
        check(transfer)

    check = Overwrite._before_change
    monkeypatch.setattr(Overwrite, "_before_change", before_change)
    monkeypatch.setattr(operations, "CANCEL_S", 0)
    monkeypatch.setattr(job_process, "_EXIT_S", 10)
    async with serving(config_of(tmp_path, disks=disks, server=server), tmp_path) as live:
        live.allowed_error = "disk_not_ready"
        await succeeds("backup", file, folder)
        await succeeds("backup", file, tmp_path / "local")
        with ExitStack() as stack:
            if road == "Cancel":
                action = {"action": "restore-disk", "folder": str(folder), "disk": ["data"]}
                await asyncio.to_thread(
                    ask, state, "start_operation", id="a", summary={}, action=action
                )
            else:
                words = ["backups", "restore", file, folder, "data"]
                process = stack.enter_context(
                    child([sys.executable, "-m", "pyiscsi_target", *words])
                )
            stack.callback(daemon.send_signal, signal.SIGCONT)
            await asyncio.wait_for(is_hung.wait(), 120)
            if road == "Cancel":
                await asyncio.to_thread(ask, state, "cancel_operation", id="a")
            else:
                for _ in range(2):
                    await asyncio.sleep(1)  # the kernel merges signals that are still pending
                    process.send_signal(signal.SIGINT)
            await live.until(lambda: live.events("disk_not_ready"))
            await succeeds("backups", "restore", file, tmp_path / "local", "data")
            assert not live.app._disks.not_ready()
