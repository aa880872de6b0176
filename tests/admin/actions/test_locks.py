"""Commands that run at the same time."""

import asyncio
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, nullcontext

import pytest

from pyiscsi_target.admin.actions import context as context_module
from pyiscsi_target.admin.actions.all import action_of
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.actions.job_worker import run_job
from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.jobs import scheduler
from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.config.load import load_config
from tests.support.servers.live import MIB, config_of, serving

DISKS = {name: {"path": f"{name}.vhdx", "size": 8 * MIB} for name in ("data", "logs")}


class Lab:
    def __init__(self, directory):
        self.file, self.state_dir = directory / "config.toml", directory / "state"

    def start(self, action, *, context=None, **fields):
        run = action_of({"action": action, **fields}).run
        return asyncio.ensure_future(asyncio.to_thread(run, context or ActionContext(self.file)))

    async def start_waiting(self, action, **fields):
        """Start an action, and return once it reports that it waits."""
        loop, messages = asyncio.get_running_loop(), asyncio.Queue()
        context = ActionContext(
            self.file, inform=lambda _, text: loop.call_soon_threadsafe(messages.put_nowait, text)
        )
        running = self.start(action, context=context, **fields)
        message = asyncio.ensure_future(messages.get())
        await asyncio.wait([running, message], return_when=asyncio.FIRST_COMPLETED)
        assert not running.done(), running.result()
        assert message.result().startswith("Waiting, because another command is using")
        return running

    @asynccontextmanager
    async def paused(self, action, **fields):
        """Pause an action at its first progress display, and let it finish after the block."""
        reached, resume = threading.Event(), threading.Event()

        def progress(name):
            reached.set()
            resume.wait()
            return ActionContext(self.file).progress(name)

        running = self.start(action, context=ActionContext(self.file, progress=progress), **fields)
        running.add_done_callback(lambda _: reached.set())
        try:
            await asyncio.to_thread(reached.wait)
            assert not running.done(), running.result()
            yield
        finally:
            resume.set()
        await running

    async def sizes(self):
        """Return the configured and the served size of disk "data"."""
        status = await asyncio.to_thread(ask, self.state_dir, "status")
        return load_config(self.file).disks["data"].size_bytes, status["disks"][0]["size_bytes"]


@pytest.fixture
async def lab(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path):
        yield Lab(tmp_path)


def after_resize(monkeypatch, effect):
    """Call `effect` when the server has resized a disk, before the command continues."""
    original = ActionContext.ask

    def ask_and_interfere(self, config, request, **arguments):
        response = original(self, config, request, **arguments)
        if request == "resize" and not arguments.get("dry_run"):
            effect()
        return response

    monkeypatch.setattr(ActionContext, "ask", ask_and_interfere)


async def test_a_reload_during_a_shrink_does_not_leave_the_disk_too_large(lab, monkeypatch):
    describe = action_of({"action": "describe", "disk": "logs", "description": "text"})
    after_resize(monkeypatch, lambda: describe.run(ActionContext(lab.file)))
    await lab.start("grow", disk="data", size="4MiB")
    assert await lab.sizes() == (4 * MIB, 4 * MIB)


@pytest.mark.slow
async def test_the_config_keeps_the_new_size_if_the_response_is_lost(lab, monkeypatch):
    def lose_response():
        raise ControlError("the server closed the connection")

    after_resize(monkeypatch, lose_response)
    with pytest.raises(ControlError):
        await lab.start("grow", disk="data", size="12MiB")
    assert await lab.sizes() == (12 * MIB, 12 * MIB)


@pytest.mark.slow
async def test_only_commands_for_the_same_disk_wait_for_a_clone(lab):
    async with lab.paused("clone", disk="data", name="copy"):
        detach = await lab.start_waiting("detach", disk=str(lab.file.with_name("data.vhdx")))
        add = await lab.start_waiting("create-disk", name="copy", size="1MiB")
        await lab.start("grow", disk="logs", size="12MiB")
        await lab.start("describe", disk="data", description="text")
    await detach
    with pytest.raises(Exception, match="already exists"):
        await add
    assert [*load_config(lab.file).disks] == ["logs", "copy"]


@pytest.mark.slow
async def test_a_backup_waits_for_a_clone(lab, tmp_path):
    async with lab.paused("clone", disk="data", name="copy"):
        backup = await lab.start_waiting("backup", folder=str(tmp_path / "backups"))
    assert (await backup).result["disks"] == ["data", "logs", "copy"]


@pytest.mark.slow
async def test_a_backup_job_waits_for_a_clone(lab, tmp_path, monkeypatch):
    """The clone has begun to copy, so the server would reject a second point in time."""
    destination, is_copying, resume = tmp_path / "backups", threading.Event(), threading.Event()
    await lab.start("add-backup-job", name="nightly", folder=str(destination))

    def pause(done_bytes, total_bytes):
        is_copying.set()
        resume.wait()

    async def run_in_thread(run, *_):
        context = ActionContext(lab.file, inform=lambda _, text: "Waiting" in text and resume.set())
        return await asyncio.to_thread(run_job, run, context)

    monkeypatch.setattr(scheduler, "run_in_process", run_in_thread)
    context = ActionContext(lab.file, progress=lambda name: nullcontext(pause))
    clone = lab.start("clone", disk="data", name="copy", context=context)
    try:
        await asyncio.to_thread(is_copying.wait)
        assert not (await lab.start("run-backup-job", name="nightly")).errors
    finally:
        resume.set()
        await clone
    assert {*backups_in(destination)[0].images} == {"data", "logs", "copy"}


async def test_a_backup_is_not_deleted_while_it_is_restored(lab, tmp_path):
    folder = (await lab.start("backup", folder=str(tmp_path / "backups"))).result["backup"]
    async with lab.paused("restore-disk", folder=folder, disk="data", alone=True):
        deletion = await lab.start_waiting("delete-backup", folder=folder)
    await deletion


@pytest.mark.slow
async def test_the_web_ui_is_told_that_a_disk_is_busy(lab, monkeypatch):
    monkeypatch.setattr(context_module, "MAX_WAIT_S", 0.0)
    async with lab.paused("clone", disk="data", name="copy"):
        with pytest.raises(ControlError, match='another command is using disk "data"'):
            await lab.start(
                "detach", disk="data", context=ActionContext(lab.file, from_web_ui=True)
            )


_HOLDER = """
import sys
from pathlib import Path
from pyiscsi_target.admin.actions.locks import Lock, holding_locks
with holding_locks(Path(sys.argv[1]), [Lock('disk "data"')], print):
    print("locked", flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
async def test_a_killed_command_releases_its_locks(lab):
    holder = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _HOLDER, lab.state_dir, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert await holder.stdout.readline() == b"locked\n"
        snapshot = await lab.start_waiting("snapshot", snapshot="monday", disk="data")
    finally:
        holder.kill()
        await holder.communicate()
    await snapshot
