"""Notifies systemd that the server is ready (sd_notify(3))."""

import contextlib
import os
import socket
import sys


def notify_ready() -> None:
    """Report readiness, so that `systemctl start` returns and dependent units start.

    Does nothing if the process was not started by a unit with `Type=notify`.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address or sys.platform == "win32":
        return
    if address.startswith("@"):  # an abstract socket
        address = f"\0{address[1:]}"
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"READY=1", address)
