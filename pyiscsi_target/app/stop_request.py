"""Requests to stop or restart the server, and the signals that make them."""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from ..log import log_event
from ..privileges.channel import has_root_parent

# Signals within this time count as one, because timeout(1) and a closing terminal send two.
REPEAT_S = 0.5
# After Ctrl-C was refused because of a lost file, a second one within this time stops the server.
CONFIRM_S = 60.0

_HANGUP: signal.Signals | None = getattr(signal, "SIGHUP", None)  # not on Windows
_BREAK: signal.Signals | None = getattr(signal, "SIGBREAK", None)  # only on Windows: Ctrl-Break
_STOP_SIGNALS = tuple(filter(None, (signal.SIGTERM, signal.SIGINT, _HANGUP, _BREAK)))

FindLostDisks = Callable[[], Awaitable[list[str]]]

_log = logging.getLogger(__name__)


class StopRequest:
    """Whether the server must stop, and how."""

    def __init__(self, count_connections: Callable[[], int]) -> None:
        self._count_connections = count_connections
        self._requested_at_s = 0.0
        self._probe: asyncio.Task[None] | None = None  # looks for lost files after a Ctrl-C
        self._warned_at_s = -inf
        self.requested = asyncio.Event()
        self.skip_wait = asyncio.Event()  # set by a second request: do not wait for initiators
        self.must_restart = False  # set when another server has taken over the Ceph disks

    def request(self) -> None:
        """Stop the server. A second call skips the wait for initiators."""
        now_s = asyncio.get_running_loop().time()
        if not self.requested.is_set():
            self._requested_at_s = now_s
            self.requested.set()
        elif now_s - self._requested_at_s >= REPEAT_S and not self.skip_wait.is_set():
            log_event(
                _log, logging.WARNING, "drain_cut_short", connections=self._count_connections()
            )
            self.skip_wait.set()

    def restart(self) -> None:
        """Stop the server, and start it again."""
        self.must_restart = True
        self.requested.set()

    def handle_signals(self, reload: Callable[[], None] | None, find_lost: FindLostDisks) -> None:
        """Stop on SIGTERM and Ctrl-C. On SIGHUP reload, or stop if there is a terminal."""
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            if number == _HANGUP and signal.getsignal(number) == signal.SIG_IGN:
                continue  # `nohup` has made the process ignore SIGHUP
            handler: Callable[[], None] = self.request
            if number == _HANGUP and reload is not None and not _has_terminal():
                handler = reload
            elif number == signal.SIGINT and _logs_to_terminal():
                # Ctrl-C may be refused, but only if the user can see the warning about that.
                handler = partial(self._on_ctrl_c, find_lost)
            try:
                loop.add_signal_handler(number, handler)
            except NotImplementedError:
                # On Windows, the handler runs when the loop next wakes up, within a second.
                signal.signal(number, lambda *_, call=handler: loop.call_soon_threadsafe(call))

    def _on_ctrl_c(self, find_lost: FindLostDisks) -> None:
        """Stop, unless that would lose a file and the user has not just been warned of it."""
        since_warning_s = asyncio.get_running_loop().time() - self._warned_at_s
        is_probing = self._probe is not None and not self._probe.done()
        if self.requested.is_set() or REPEAT_S <= since_warning_s < CONFIRM_S:
            self.request()
        elif since_warning_s >= CONFIRM_S and not is_probing:
            self._probe = asyncio.create_task(self._stop_unless_lost(find_lost))

    async def _stop_unless_lost(self, find_lost: FindLostDisks) -> None:
        disks = await find_lost()
        if self.requested.is_set():
            # A stop was requested during the probe. A second request would cut the drain short.
            return
        if not disks:
            self.request()
            return
        self._warned_at_s = asyncio.get_running_loop().time()
        hint = (
            "the server is still running, because it may have the only copy of a lost file; follow"
            " the alert in `status`, or press Ctrl-C again within a minute to stop anyway"
        )
        log_event(_log, logging.ERROR, "stop_refused", disks=", ".join(disks), hint=hint)


def _logs_to_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def _has_terminal() -> bool:
    """Return whether the process has a controlling terminal, which sends SIGHUP when closed."""
    if has_root_parent():  # the root parent keeps the terminal, and forwards its signals
        return sys.stdin.isatty() or sys.stderr.isatty()
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
