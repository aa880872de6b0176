"""Lets a second Ctrl-C end a command whose main thread hangs on a drive, as on an NFS share."""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socket import socket, socketpair
from threading import Thread, current_thread, main_thread

from ...admin.actions.locks import exit_now

_POLL_S = 0.2


@contextmanager
def second_ctrl_c_exits() -> Iterator[None]:
    """During the block, make a second Ctrl-C exit without cleaning up."""
    if sys.platform == "win32" or current_thread() is not main_thread():
        yield
        return
    signals, wakeup = socketpair()
    wakeup.setblocking(False)
    signals.settimeout(_POLL_S)
    Thread(target=_watch, args=[signals], daemon=True).start()
    with wakeup:
        previous = signal.set_wakeup_fd(wakeup.fileno())
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous)


def _watch(signals: socket) -> None:
    presses = 0
    with signals:
        while presses < 2:
            # Changing the mask makes this thread take a signal that waits for the hung main thread.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
            with suppress(TimeoutError):
                if not (numbers := signals.recv(16)):
                    return
                presses += numbers.count(signal.SIGINT)
    os.write(2, b"\nThe command was killed. If it had begun to write, `status` has the remedy.\n")
    exit_now(1)
