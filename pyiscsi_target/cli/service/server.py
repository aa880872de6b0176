"""Runs the server in the Windows service, once `service.host` has connected to Windows."""

import asyncio
import logging
import os
import subprocess
import sys
from contextlib import suppress
from ctypes import c_void_p
from pathlib import Path

from ... import log
from ...app import Application
from ...linux.scheduling import PRIORITY_VARIABLE
from ...service import host as service_host
from ...service.log_file import LogFile
from ...util.errors import ExpectedError
from ...windows.api import kernel32
from ...windows.service_command import State, log_of
from ..common.output import prepare_output
from ..serve.server import EXIT_START, ServerOptions, Supervisor, run_server

assert sys.platform == "win32"  # for mypy


class ServiceSupervisor(Supervisor):
    """Translates between the server's life cycle and the service's states."""

    def __init__(self, host: service_host.ServiceHost) -> None:
        self._host = host

    def attach(self, app: Application) -> None:
        """Pass the service's stop requests to `app`.

        No signal handlers are installed, because Windows delivers a user's logoff as SIGBREAK.
        """
        loop = asyncio.get_running_loop()

        def stop() -> None:
            with suppress(RuntimeError):  # the event loop has already closed
                loop.call_soon_threadsafe(app.stop)

        self._host.on_stop = stop

    def start_failed(self, reason: str) -> None:
        super().start_failed(reason)
        self._host.report_error(f"The iSCSI target could not start: {reason}")

    def ready(self) -> None:
        self._host.report(State.RUNNING)

    def stopping(self) -> None:
        self._host.report(State.STOP_PENDING)


def raise_priority() -> None:
    """Raise the process's priority, unless the administrator has chosen one or Windows refuses.

    Child processes do not inherit this priority class, so jobs and the web UI are not affected.
    """
    process = c_void_p(-1)  # GetCurrentProcess()
    is_normal = kernel32.GetPriorityClass(process) == subprocess.NORMAL_PRIORITY_CLASS
    if is_normal and os.environ.get(PRIORITY_VARIABLE, "").lower() != "normal":
        kernel32.SetPriorityClass(process, subprocess.ABOVE_NORMAL_PRIORITY_CLASS)


def serve(config: Path, host: service_host.ServiceHost) -> int:
    """Serve `config` until the service is stopped, and return the exit status."""
    supervisor = ServiceSupervisor(host)
    try:
        prepare_output()  # a service has no standard streams
        os.chdir(config.parent)
        raise_priority()
        log_file = LogFile(log_of(config))
        os.dup2(log_file.fileno(), 2)  # the web process inherits this as its stderr
        log.configure("kv", logging.INFO, log_file)
        return run_server(config, ServerOptions(), supervisor)
    except ExpectedError as error:
        supervisor.start_failed("\n".join(error.lines))
        return error.exit_status
    except OSError as error:
        supervisor.start_failed(str(error))
        return EXIT_START
