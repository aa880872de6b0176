"""No operator action touches a file on the server's event loop.

Any call on a file can wait for its storage, even `stat` or `close`, and would then stall every
disk. The server runs in the test's thread, which strace observes, and the action in another one.
"""

import asyncio
import os
import re
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.all import action_of
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.storage.file import file_system
from pyiscsi_target.util.errors import ExpectedError
from tests.support.frontends.action_cases import CONFIG, SCENARIOS, Effect, LocalLab
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.strace import traced_system_calls

# The data path reads and writes a local image inline if that cannot wait, and checks its length.
# On a remote file system, it makes no such call.
INLINE_IO = re.compile(r"(preadv2?|pwritev2?|pwrite64|lseek|fstat|newfstatat|statx)\(\d+<disks/")
SOCKET_CALL = re.compile(r"\w+\(\d+<socket:")  # shows the path of the control socket


@pytest.fixture(params=["remote", "local"])
async def lab(tmp_path, monkeypatch, request):
    directory = tmp_path / request.param
    directory.mkdir()
    if request.param == "remote":
        monkeypatch.setattr(file_system, "file_system_type", lambda fd: file_system.NFS)
    async with serving(config_of(directory, **CONFIG), directory) as live:
        yield LocalLab(live, directory, monkeypatch)


async def run(lab, request, *, dry_run=False):
    context = ActionContext(lab.directory / "config.toml", dry_run=dry_run)
    outcome = await asyncio.to_thread(action_of(request).run, context)
    assert not outcome.errors or outcome.result.get("conclusion") == "unproven"  # disk in use


@contextmanager
def no_file_calls(directory: Path, during: object):
    """Fail if this thread touches anything in the directory during the block."""
    with traced_system_calls() as calls:
        yield
        os.access(directory / "end-of-trace", os.F_OK)
    ours = (call.replace(f"{directory}/", "") for call in calls if str(directory) in call)
    allowed = (SOCKET_CALL, INLINE_IO) if directory.name == "local" else (SOCKET_CALL,)
    found = [call for call in ours if not any(pattern.match(call) for pattern in allowed)]
    unexpected = [call for call in found if "end-of-trace" not in call]
    assert unexpected != found, "the trace is incomplete"
    if unexpected:
        pytest.fail(
            "\n".join([f"calls on the event loop during {during}:", *unexpected]), pytrace=False
        )


@pytest.mark.exhaustive(after=3)
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_actions_touch_no_file_on_the_event_loop(lab, scenario):
    async for request, effect in lab.steps(scenario):
        rejected = pytest.raises(ExpectedError) if effect is Effect.REJECTED else nullcontext()
        with no_file_calls(lab.directory, request), rejected:
            await run(lab, request, dry_run=True)
            await run(lab, request)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["read_only = true", "write_cache = false"])
async def test_reload_touches_no_file_on_the_event_loop(lab, change):
    await lab.use_disks()
    config = lab.directory / "config.toml"
    config.write_text(re.sub(r"(?m)^\[disks\..*$", rf"\g<0>\n{change}", config.read_text()))
    with no_file_calls(lab.directory, "a reload"):
        response = await lab.ask("reload", config=str(config), force=True)
    assert response["applied"], response


@pytest.mark.slow
async def test_monitoring_touches_no_file_on_the_event_loop(lab):
    await lab.use_disks()
    await run(lab, {"action": "backup", "folder": lab.path("backups")})
    with no_file_calls(lab.directory, "monitoring"):
        for request in ("status", "live", "events", "metrics", "reservations", "refused_logins"):
            await lab.ask(request)
        await lab.ask("connect", target=TARGET)
