"""A child process cannot start while a FUSE file system hangs, so the event loop starts none."""

import sys

import pytest

from pyiscsi_target.admin.control import ask
from tests.support.servers.server import TARGET, Setup, serving

# The server's own command follows, as `python -m pyiscsi_target ...`.
AUDITED = """
import asyncio, runpy, sys

def audit(event, arguments):
    if event in ("subprocess.Popen", "os.fork", "os.posix_spawn") and asyncio._get_running_loop():
        print("started on the event loop:", arguments[:2], file=sys.stderr)

sys.addaudithook(audit)
del sys.argv[1 : sys.argv.index("serve")]
runpy.run_module("pyiscsi_target", run_name="__main__")
"""


@pytest.mark.slow
def test_event_loop_starts_no_process(tmp_path):
    disks = {"data": {"path": "data.vhdx", "size": "4 MiB"}}
    setup = Setup(disks, server={"disabled_addresses": ["127.0.0.2"]})  # to list the interfaces
    with serving(setup, tmp_path, command=[sys.executable, "-c", AUDITED]) as server:
        for request in ("status", "metrics", "reload"):
            ask(tmp_path / "state", request)
        ask(tmp_path / "state", "connect", target=TARGET)
    assert not server.process.matches("started on the event loop")
