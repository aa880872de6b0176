"""The readiness notification for systemd."""

import socket

from pyiscsi_target.admin.control import ask
from tests.support.servers.server import ROOT, Setup, serve_command
from tests.support.system.process import child


def test_systemd_is_notified_when_the_server_is_ready(tmp_path):
    address = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(30)
        manager.bind(str(address))
        config = Setup({"disk": {"path": "ram:", "size": "1 MiB"}}).write(tmp_path)
        env = {"PYTHONPATH": str(ROOT), "NOTIFY_SOCKET": str(address)}
        with child(serve_command(config), env=env):
            assert manager.recv(100) == b"READY=1"
            assert ask(tmp_path / "state", "reservations")
