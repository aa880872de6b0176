"""The command that restarts each kind of installation."""

import os

import pytest

from pyiscsi_target.cli.common.container import VOLUME
from pyiscsi_target.util import restart_command

ID = "0123456789ab" + "c" * 52
MANUAL = "pyiscsi-target stop 'a b.toml' && pyiscsi-target serve 'a b.toml'"


@pytest.fixture
def command(tmp_path, monkeypatch):
    def find(environment, **files):
        for name, text in files.items():
            (tmp_path / name).write_text(f"{text}\n")
        with monkeypatch.context() as patch:
            patch.setattr(restart_command, "PROCESS", tmp_path)
            patch.setattr(os, "environ", environment)
            return restart_command.restart_command.__wrapped__("a b.toml")

    return find


def test_a_systemd_unit_is_restarted_only_if_the_server_is_its_main_process(command):
    main = {"SYSTEMD_EXEC_PID": str(os.getpid())}
    assert command(main, cgroup="0::/system.slice/san.service") == "sudo systemctl restart san"
    user = "3:cpu:/user.slice/user@7.service\n1:name=systemd:/user.slice/user@7.service/lab.service"
    assert command(main, cgroup=user) == "systemctl --user restart lab"
    assert command({"SYSTEMD_EXEC_PID": "0"}, cgroup="0::/system.slice/ssh.service") == MANUAL


def test_a_container_is_restarted_by_its_id(command):
    docker = f"9 8 8:1 /var/lib/docker/containers/{ID}/hostname /etc/hostname rw"
    podman = f"9 8 0:2 /containers/overlay-containers/{ID}/userdata/hostname /etc/hostname rw"
    image = {VOLUME: "/config"}
    assert command(image, mountinfo=docker) == "docker restart 0123456789ab"
    assert command(image, mountinfo=podman) == "podman restart 0123456789ab"
    assert command({**image, "KUBERNETES_SERVICE_HOST": "cluster"}) is None
    assert command({}, mountinfo=docker) == MANUAL


def test_the_windows_service_is_restarted_by_its_name(command):
    assert command({restart_command.WINDOWS_SERVICE: "san"}) == "Restart-Service san"
