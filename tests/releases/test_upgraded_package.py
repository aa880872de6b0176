"""A running server of an earlier release starts its child processes from the new package."""

import os
import signal

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, token_of
from tests.releases.test_going_back import source_of
from tests.releases.test_mixed_versions import PREVIOUS
from tests.support.frontends.https import WebClient, web_url
from tests.support.servers.server import ROOT, Setup, serving
from tests.support.storage.backups import run
from tests.support.system.process import run_tool

pytestmark = pytest.mark.slow


# 756d7015 starts its job worker from a module that has moved since.
@pytest.mark.parametrize("release", ["756d7015", PREVIOUS])
def test_job_and_web_ui_work_after_the_package_is_replaced(tmp_path, release):
    installed, config = tmp_path / "installed", tmp_path / "config.toml"
    installed.symlink_to(source_of(release, tmp_path / "source"))
    settings = {"web": "127.0.0.1:0", "backup_folder": tmp_path / "backups"}
    setup = Setup({"data": {"path": "data.vhdx", "size": "8MiB"}}, server=settings)
    with serving(setup, tmp_path, source=installed) as server:
        web = WebClient(web_url(server))
        web.token = token_of(tmp_path / "state", ADMIN_TOKEN_FILE)
        web.json("/api/status")
        installed.unlink()
        installed.symlink_to(ROOT)

        (web_pid,) = run_tool(["pgrep", "-P", str(server.process.pid)]).stdout.split()
        os.kill(int(web_pid), signal.SIGKILL)
        server.process.wait_for_line(r"event=web_ended\b")
        request = {"action": "snapshot", "snapshot": "one", "disks": ["data"]}
        web.json(f"/api/actions/{web.json('/api/actions', request)['id']}", {})
        assert (tmp_path / "data@one.vhdx").exists()

        run("schedule", "add", config, "nightly", tmp_path / "backups")
        run("schedule", "run", config, "nightly")
        (job,) = ask(tmp_path / "state", "status")["backup_jobs"]
        assert (job["error"], job["last_run"] is None) == (None, False)
