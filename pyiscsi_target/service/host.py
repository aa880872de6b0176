"""The service's connection to the service control manager.

Windows terminates a service that has not connected within 30 seconds, and importing the server can
take longer on a busy machine. This module therefore imports almost nothing.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from ..util.errors import UsageError
from ..util.restart_command import WINDOWS_SERVICE
from ..windows import services
from ..windows.service_command import State

assert sys.platform == "win32"  # for mypy

CHECKPOINT_S = 2.0
WAIT_HINT_S = 30.0


class ServiceHost:
    """Reports the service's state to Windows, and receives its stop requests."""

    def __init__(self, name: str) -> None:
        self.on_stop: Callable[[], object] = lambda: None
        """Called in another thread when Windows stops the service."""
        self._name = name
        self._lock = threading.Lock()
        self._state, self._checkpoint = State.START_PENDING, 0
        self._status = services.StatusHandle(name, self._on_stop_request)
        self.report()
        threading.Thread(target=self._report_progress, daemon=True).start()

    def report(self, state: State | None = None, exit_status: int = 0) -> None:
        """Report a new state or, without one, progress. After STOPPED, Windows may terminate us."""
        with self._lock:
            if self._state is State.STOPPED or (state is None and self._state is State.RUNNING):
                return
            self._state = state or self._state
            is_pending = self._state in (State.START_PENDING, State.STOP_PENDING)
            self._checkpoint = self._checkpoint + 1 if is_pending else 0
            self._status.report(
                self._state, self._checkpoint, WAIT_HINT_S if is_pending else 0, exit_status
            )

    def report_error(self, message: str) -> None:
        with suppress(OSError):  # the Event Log service may be stopped
            services.report_error_event(self._name, message)

    def _on_stop_request(self) -> None:
        self.report(State.STOP_PENDING)
        self.on_stop()

    def _report_progress(self) -> None:
        """Keep reporting progress, so that a slow start or stop does not look like a hang."""
        while self._state is not State.STOPPED:
            time.sleep(CHECKPOINT_S)
            self.report()


def run_service(name: str, serve: Callable[[ServiceHost], int]) -> None:
    """Connect to the service control manager, and call `serve`, which returns the exit status.

    Raises UsageError if Windows has not started this process as a service.
    """
    try:
        services.dispatch(name, partial(_service_main, name, serve))
    except OSError as error:
        if error.winerror != services.ERROR_NOT_STARTED_BY_SCM:
            raise
        raise UsageError(f"only Windows can run this command; use: Start-Service {name}") from error


def _service_main(name: str, serve: Callable[[ServiceHost], int]) -> None:
    os.environ[WINDOWS_SERVICE] = name
    host, exit_status = ServiceHost(name), 1
    try:
        exit_status = serve(host)
    except BaseException:  # nothing may unwind into the service control manager
        import traceback

        host.report_error(f"The iSCSI target failed.\n{traceback.format_exc()}")
    finally:
        host.report(State.STOPPED, exit_status)
