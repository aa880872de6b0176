"""The parts of a support bundle that describe the Windows service. See `parts`."""

import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...admin.control import Json
from ...admin.hosting.grants.plan import services_of
from ...admin.hosting.requirements import writable_directories
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...windows import security, services
from ...windows.sddl import service_sid
from ...windows.service_command import State, log_of
from .parts import LOG_LINES

assert sys.platform == "win32"  # for mypy

_EVENTS = 50


def windows_parts(file: Path, config: Config | None) -> dict[str, Callable[[], object]]:
    """Return the functions that collect the parts, by file name. `config` is None if invalid."""
    return {
        "log.txt": partial(_log, log_of(file.resolve())),
        "service.json": partial(_services, file),
        "event-log.txt": partial(_event_log, file),
        "permissions.txt": partial(_permissions, file, config),
    }


def _log(log: Path) -> list[str]:
    """Return the end of the service's log, which may begin in the rotated file."""
    lines = deque[str](maxlen=LOG_LINES)
    for path in (Path(f"{log}.1"), log):
        with suppress(FileNotFoundError), path.open(encoding="utf-8", errors="replace") as file:
            lines.extend(line.rstrip("\n") for line in file)
    return [*lines] or [f"{log} is missing or empty. Please attach the server's log."]


def _services(file: Path) -> Json:
    states = {state.value: state.name.lower() for state in State}
    return {
        "elevated": security.is_administrator(),
        "services": [
            {
                "name": service.name,
                "command": service.command,
                "state": states.get(services.service_state(service.name), "other"),
                "serves_this_config": service.name in services_of(file),
            }
            for service in services.installed_services()
        ],
    }


def _event_log(file: Path) -> list[str]:
    """Return the service's errors from the Windows event log.

    An error that prevents the service from opening its own log is recorded only there.
    """
    lines = []
    for name in services_of(file):
        program = Path(os.environ["SYSTEMROOT"], "System32", "wevtutil.exe")
        query = (f"/q:*[System[Provider[@Name='{name}']]]", f"/c:{_EVENTS}", "/rd:true", "/f:text")
        done = subprocess.run(
            [program, "qe", "Application", *query],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="mbcs",
            errors="replace",
            check=False,
        )
        lines += (done.stdout + done.stderr).splitlines()
    return lines


def _permissions(file: Path, config: Config | None) -> list[str]:
    """Return the ACLs of the config and of the directories that the server writes to."""
    directories = writable_directories(config, base_dir_of(file)) if config else {base_dir_of(file)}
    lines = [f'service "{name}": {service_sid(name)}' for name in services_of(file)]
    for path in (file, *sorted(directories)):
        try:
            lines.append(f"{path}: {security.sddl_of(path)}")
        except OSError as error:
            lines.append(f"{path}: {error.strerror}")
    return lines
