"""Neither an anonymous client nor the end of the web process disturbs a running restore."""

import os
import signal
import socket
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, token_of
from pyiscsi_target.web.listener import CONNECTIONS_MAX
from tests.support.frontends.https import TIMEOUT_S, WebClient, web_url
from tests.support.servers.server import ROOT, Setup, events, serving
from tests.support.storage.backups import run

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

DATA = bytes(range(256)) * 4096
SETUP = Setup(
    {"data": {"path": "data.img", "size": len(DATA)}},
    server={"web": "127.0.0.1:0", "web_https": True, "backup_folder": "backups"},
)
# Suspends a worker before it sends its first data, when the disk is already offline.
SUSPEND_WORKER = """
import os, signal, sys
if sys.orig_argv[-1].endswith("job_worker"):
    from pyiscsi_target.admin.control.client import Incoming
    def suspend(self, data, send=Incoming.send):
        Incoming.send = send
        os.kill(os.getpid(), signal.SIGSTOP)
        send(self, data)
    Incoming.send = suspend
"""


def until(condition):
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)
    return result


def child_of(server, module, state=""):
    """Return the process ID of the server's child that runs `module`, or None."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            found, parent, *_ = (process / "stat").read_text().rpartition(")")[2].split()
            is_candidate = int(parent) == server.process.pid and found.startswith(state)
            if is_candidate and module in (process / "cmdline").read_text():
                return int(process.name)
        except OSError:  # it has exited
            continue
    return None


@pytest.mark.exhaustive
def test_restore_survives_a_malformed_request_and_a_killed_web_process(tmp_path):
    image, state_dir = tmp_path / "data.img", tmp_path / "state"
    image.write_bytes(DATA)
    (tmp_path / "sitecustomize.py").write_text(SUSPEND_WORKER)
    with serving(SETUP, tmp_path, command=["env", f"PYTHONPATH={tmp_path}:{ROOT}"]) as server:
        run("backup", tmp_path / "config.toml", tmp_path / "backups")
        with image.open("r+b") as file:
            file.write(bytes(len(DATA)))
        stranger = WebClient(web_url(server), state_dir / "web" / "certificate.pem")
        admin = WebClient(stranger.url, stranger.certificate, token_of(state_dir, ADMIN_TOKEN_FILE))
        request = {"action": "restore-disk", "folder": str(tmp_path / "backups"), "disk": "data"}
        apply = f"/api/actions/{admin.json('/api/actions', request)['id']}"
        started = admin.json(f"{apply}?wait_s=0", {})["operation"]
        worker = until(lambda: child_of(server, "job_worker", "T"))
        try:
            assert ask(state_dir, "status")["disks"][0]["restoring"]
            assert os.getpriority(os.PRIO_PROCESS, worker) == os.getpriority(os.PRIO_PROCESS, 0)

            with ExitStack() as stack:
                stack.enter_context(stranger.send_malformed_request())
                url = urlsplit(stranger.url)
                for _ in range(CONNECTIONS_MAX + 6):
                    stack.enter_context(socket.create_connection((url.hostname, url.port)))
                assert admin.status("/api/operations") == 200
            assert events(server.process, "web_ended") == []

            os.kill(child_of(server, "pyiscsi_target.web"), signal.SIGKILL)
            server.process.wait_for_line("event=web_ended")
            (listed,) = admin.json("/api/operations")
            assert (listed["id"], listed["state"]) == (started["id"], "running")
        finally:
            os.kill(worker, signal.SIGCONT)
        assert admin.json(apply, {})["text"].startswith('Restored disk "data"')
        assert ask(state_dir, "status")["disks"][0]["ready"]
    assert image.read_bytes() == DATA
