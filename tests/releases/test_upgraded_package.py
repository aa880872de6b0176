"""A server keeps working while its package is replaced, and starts its children from that."""

import os
import signal
import sys

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, token_of
from tests.releases.sources import source_of
from tests.releases.test_mixed_versions import PREVIOUS
from tests.support.frontends.https import WebClient, web_url
from tests.support.servers.server import ROOT, Setup, serving
from tests.support.storage.backups import run
from tests.support.system.process import run_tool

pytestmark = pytest.mark.slow

NODE = "iqn.2026-11.example.test:node"

# Prints the modules that a process has not loaded, but may import later.
LATE_IMPORTS = """
import ast, importlib.util, inspect, sys
from pyiscsi_target.storage.schemes import FILE, KINDS

importlib.import_module(sys.argv[1])
names = {f"pyiscsi_target.disks.{kind.backend.split(':')[0]}" for kind in (FILE, *KINDS.values())}
for module in [one for name, one in sys.modules.items() if name.startswith("pyiscsi_target.")]:
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        if isinstance(node, ast.ImportFrom) and node.level:
            name = "." * node.level + (node.module or "")
            names.add(importlib.util.resolve_name(name, module.__package__))
print(*names - sys.modules.keys())
"""
MAY_BE_LATE = (
    "pyiscsi_target._version",  # only a build has it
    "pyiscsi_target.windows",
    "pyiscsi_target.admin.hosting.web_secrets.certificate",  # it loads `cryptography`
)


# 756d7015 starts its job worker from a module that has moved since.
@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("release", [PREVIOUS, "eb8296e2", "756d7015"])
def test_job_and_web_ui_work_after_the_package_is_replaced(tmp_path, release):
    installed, config = tmp_path / "installed", tmp_path / "config.toml"
    installed.symlink_to(source_of(release))
    settings = {"web": "127.0.0.1:0", "backup_folder": tmp_path / "backups"}
    disks = {"data": {"path": "data.vhdx", "size": "8MiB"}}
    setup = Setup(disks, target={"initiators": ["*", NODE]}, server=settings)
    with serving(setup, tmp_path, source=installed) as server:
        web = WebClient(web_url(server))
        web.token = token_of(tmp_path / "state", ADMIN_TOKEN_FILE)
        web.json("/api/status")
        installed.unlink()
        installed.symlink_to(ROOT)
        if release != "756d7015":  # the web process of eb8296e2 imports a module for this action
            deny = {"action": "deny", "initiator": NODE}
            web.json(f"/api/actions/{web.json('/api/actions', deny)['id']}", {})
            assert NODE not in config.read_text()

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


@pytest.mark.exhaustive
def test_first_ceph_disk_is_attached_after_the_package_is_replaced(ceph, tmp_path):
    installed, config = tmp_path / "installed", tmp_path / "config.toml"
    installed.symlink_to(source_of(PREVIOUS))
    ceph.rbd("create", "first", "--size", "8M")
    setup = Setup({"data": {"path": "data.img", "size": "8MiB"}}, server={"ceph_conf": ceph.conf})
    with serving(setup, tmp_path, source=installed):
        installed.unlink()
        installed.symlink_to(ROOT)
        run("disk", "attach", "rbd:rbd/first", "--config", config)
        disks = ask(tmp_path / "state", "status")["disks"]
        assert {disk["name"] for disk in disks if disk["ready"]} == {"data", "first"}


@pytest.mark.parametrize("module", ["app.application", "web.app"])
def test_long_running_process_loads_its_modules_at_start(module):
    late = run_tool([sys.executable, "-c", LATE_IMPORTS, f"pyiscsi_target.{module}"]).stdout.split()
    assert [name for name in late if not name.startswith(MAY_BE_LATE)] == []
