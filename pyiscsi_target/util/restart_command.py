"""Finds the command that restarts this server, according to what has started it."""

import os
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

from .shell import advice, join

WINDOWS_SERVICE = "PYISCSI_TARGET_SERVICE"
"""The environment variable in which the Windows service records its name."""
PROCESS = Path("/proc/self")

# Docker and Podman mount /etc/hostname from a directory that is named after the container's ID.
_CONTAINER_MOUNTS = {
    "docker": r"/containers/([0-9a-f]{12})[0-9a-f]{52}/hostname /etc/hostname ",
    "podman": r"-containers/([0-9a-f]{12})[0-9a-f]{52}/userdata/hostname /etc/hostname ",
}


class Container(NamedTuple):
    engine: str
    id: str


def this_container() -> Container | None:
    """Return the container of this process, if it can be identified."""
    mounts = _read("mountinfo")
    for engine, pattern in _CONTAINER_MOUNTS.items():
        if match := re.search(pattern, mounts):
            return Container(engine, match[1])
    return None


@cache
def restart_command(config_file: str) -> str | None:
    """Return the shell command that restarts this server.

    Returns None in Kubernetes, where the command depends on the kind of workload.
    """
    if service := os.environ.get(WINDOWS_SERVICE):
        return join(("Restart-Service", service))
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return None
    return _with_systemd() or _with_container_engine() or _without_supervisor(config_file)


def _with_systemd() -> str | None:
    # Check that systemd started this very process. A shell can also belong to a service, such as
    # ssh.service, and inherit its environment.
    if os.environ.get("SYSTEMD_EXEC_PID") != str(os.getpid()):
        return None
    groups = _read("cgroup")
    unit = re.search(r"^\d+:(?:name=systemd)?:.*/([^/\n]+)\.service$", groups, re.MULTILINE)
    if unit is None:
        return None
    if "/user@" in unit[0]:
        return join(("systemctl", "--user", "restart", unit[1]))
    return join(("sudo", "systemctl", "restart", unit[1]))


def _with_container_engine() -> str | None:
    is_official_image = "PYISCSI_TARGET_VOLUME" in os.environ
    # If the server is not the container's main program, a restart may not start it again.
    if not is_official_image and os.getpid() != 1:
        return None
    if container := this_container():
        return f"{container.engine} restart {container.id}"
    return "docker restart CONTAINER"


def _without_supervisor(config_file: str) -> str:
    stop = join(("pyiscsi-target", "stop", config_file))
    serve = join(("pyiscsi-target", "serve", config_file))
    return advice(posix=f"{stop} && {serve}", windows=f"{stop}; {serve}")


def _read(name: str) -> str:
    try:
        return (PROCESS / name).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
