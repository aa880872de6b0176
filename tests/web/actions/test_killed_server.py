"""A server that is stopped or killed during an action restarts with all its disks."""

import json
import random
import signal
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, token_of
from pyiscsi_target.config.load import load_config
from tests.support.servers.server import Setup, serving

MIB = 1 << 20
DISKS = {"data": {"path": "data.vhdx", "size": 8 * MIB}, "raw": {"path": "raw.img", "size": MIB}}
ACTIONS: list[dict[str, Any]] = [
    {"action": "grow", "disk": "raw", "size": str(2 * MIB)},
    {"action": "attach", "image": "new.img", "size": "1 MiB"},
    {"action": "detach", "disk": "raw"},
    {"action": "snapshot", "disk": "data", "snapshot": "a"},
    {"action": "password"},
]


class Changed(Setup):
    """The config as the action left it."""

    def write(self, directory):
        return directory / "config.toml"


def post(server, token, path, body):
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(HTTPConnection(server.web(), timeout=30)) as connection:
        connection.request("POST", path, json.dumps(body), headers)
        answer: dict[str, Any] = json.load(connection.getresponse())
        return answer


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("seed", range(20))
def test_server_restarts_after_an_interrupted_action(tmp_path, seed):
    source = random.Random(seed)
    action = ACTIONS[seed % len(ACTIONS)]
    setup = Setup(DISKS, server={"web": "127.0.0.1:0"})
    with serving(setup, tmp_path) as server:
        server.web()  # its token now exists
        token = token_of(tmp_path / "state", ADMIN_TOKEN_FILE)
        preview = post(server, token, "/api/actions", action)
        assert "id" in preview, preview
        number = signal.SIGKILL if seed % 2 else signal.SIGTERM
        end = threading.Timer(source.uniform(0, 0.15), server.process.send_signal, [number])
        end.start()
        with suppress(OSError, HTTPException, ValueError):
            post(server, token, f"/api/actions/{preview['id']}", {})
        end.join()
        server.process.wait()
    config = load_config(tmp_path / "config.toml")
    with serving(Changed(DISKS), tmp_path):
        disks = {disk["name"]: disk for disk in ask(tmp_path / "state", "status")["disks"]}
        assert disks.keys() == config.disks.keys()
        assert all(disk["ready"] for disk in disks.values())
