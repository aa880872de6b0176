"""Every action is previewed and applied on Windows, through the web UI's API and the CLI."""

import asyncio
import re
from contextlib import ExitStack
from http import HTTPStatus

import pytest

from pyiscsi_target.backup.destination import LOCK
from pyiscsi_target.web.access import ACTIONS
from tests.support.frontends.action_cases import CONFIG, SCENARIOS, Effect, Lab
from tests.support.frontends.https import WebClient
from tests.support.servers.live import config_of
from tests.support.system.process import child
from tests.windows.server import DIRECTORY, START_S, json_in, serving
from tests.windows.shell import commands, with_stable_creation_times

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

HOLD_LOCK = """
import pathlib, sys, time
from pyiscsi_target.backup.offline_lock import holding
with holding(pathlib.Path(sys.argv[1])):
    print("locked", flush=True)
    time.sleep(900)
"""


def arguments_of(command):
    """Split a command that the web UI shows, as PowerShell does."""
    words = re.findall(r'"((?:`.|[^"])*)"|(\S+)', command)
    return [re.sub("`(.)", r"\1", quoted) or bare for quoted, bare in words[1:]]


class WindowsLab(Lab):
    def __init__(self, windows, run, directory, stack):
        self.directory, self._windows, self._run, self._stack = directory, windows, run, stack
        self.config = self.path("config.toml")
        server = serving(windows, self.config, allowed_error="disk_file_lost")
        self.server, self.portal = stack.enter_context(server)
        url, _, token = run("web", self.config, "--admin").strip().partition("#token=")
        self.web = WebClient(url, token=token)

    def path(self, name):
        return self._windows.path(self.directory / name)

    async def status(self):
        return json_in(self._run("status", self.config, "--json"))

    async def start_endless_job(self):
        """A job waits while another backup has locked its destination."""
        command = [*self._windows.command, "-c", HOLD_LOCK, self.path(f"backups/{LOCK}")]
        holder = child(command, env=self._windows.environment, merge=True)
        self._stack.enter_context(holder).wait_for_line("locked", timeout_s=START_S)
        self.apply(self.web.json(ACTIONS, {"action": "run-backup-job", "name": "nightly"}))

    async def plug_device(self):
        raise AssertionError("Windows cannot serve block devices")

    def apply(self, preview):
        done = self.web.json(f"{ACTIONS}/{preview['id']}?wait_s={START_S}", {})
        assert done["operation"] is None
        return done


@pytest.mark.exhaustive
@pytest.mark.parametrize("scenario", [name for name in SCENARIOS if name != "devices"])
def test_previews_change_nothing_and_actions_take_effect(windows, tmp_path, scenario):
    if scenario in ("disks", "recovery"):
        windows = with_stable_creation_times(windows, tmp_path)
    directory = tmp_path / DIRECTORY
    directory.mkdir()
    config_of(directory, **{**CONFIG, "server": {**CONFIG["server"], "web": "127.0.0.1:0"}})
    with ExitStack() as stack:
        run = stack.enter_context(commands(windows))
        lab = WindowsLab(windows, run, directory, stack)
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(check_steps(lab, run, scenario))
        run("stop", lab.config)
        assert lab.server.wait() == 0


async def check_steps(lab, run, scenario):
    """The first request of each action is applied by the web UI, and later ones by its command."""
    applied = set()
    async for request, effect in lab.steps(scenario):
        if effect is Effect.REJECTED:
            assert lab.web.status(ACTIONS, request) == HTTPStatus.BAD_REQUEST, request
            continue
        action, before = request["action"], await lab.state()
        preview = lab.web.json(ACTIONS, request)
        arguments = [*arguments_of(preview["command"]), "--json"]
        # `validate` has no --dry-run, and a secret would have to come from standard input.
        if action != "validate" and "--stdin" not in arguments:
            assert json_in(run(*arguments, "--dry-run"))
        assert await lab.state() == before, request
        if action in applied:
            assert json_in(run(*arguments))
        else:
            done = lab.apply(preview)
            assert not done["errors"] or done["result"]["conclusion"] == "unproven"  # disk in use
        applied.add(action)
        after = await lab.settled_state()
        assert after != before or effect is not Effect.VISIBLE, request
        assert not any(problem for _, problem, *_ in after["disks"].values()), request
        if action == "run-backup-job":
            (job,) = (await lab.status())["backup_jobs"]
            assert job["error"] is None, job
