"""`stop` shuts the server down like SIGTERM."""

import sys

from tests.support.servers.server import Setup, serving
from tests.support.system.process import run_tool

DISKS = {"data": {"path": "data.img", "size": "1 MiB"}}


def test_stop_returns_after_the_server_has_exited(tmp_path):
    command = [sys.executable, "-m", "pyiscsi_target", "stop", tmp_path / "config.toml"]
    with serving(Setup(DISKS), tmp_path) as server:
        assert run_tool(command).stdout == "The server has stopped.\n"
        assert server.process.wait(timeout_s=5) == 0
        assert "event=stopped" in server.process.output
    done = run_tool(command, check=False)
    assert done.returncode == 1
    assert "no server" in done.stderr or "not running" in done.stderr
