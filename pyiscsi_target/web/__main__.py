"""The web process. `admin.web_process` starts it and writes its settings to its standard input.

It exits when that input is closed, so it never outlives the server, even one that was killed.
"""

import json
import logging
import os
import signal
import socket
import sys
import traceback
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

from .. import log
from ..admin.actions.context import ActionContext
from .app import metrics_app, web_app
from .feed import Feed
from .listener import listen

NICENESS = 10  # disk I/O has priority


def main() -> None:
    """Serve until the standard input is closed."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd sends it to all processes
    if hasattr(os, "nice"):
        os.nice(NICENESS)
    settings = json.loads(sys.stdin.buffer.readline())
    log.configure(settings["log_format"], logging.ERROR)
    for name, given in settings["sockets"].items():
        Thread(target=partial(_listen, name, given, settings), daemon=True).start()
    while os.read(sys.stdin.fileno(), 4096):  # reading `sys.stdin` would block its close at exit
        pass
    os._exit(0)


def _listen(name: str, given: Any, settings: dict[str, Any]) -> None:
    """Serve the web UI or the metrics. On failure, exit, so that the server restarts us."""
    try:
        opens_metrics = settings["open_metrics"]
        # The `metrics` address keeps its per-LUN labels, for compatibility.
        feed = Feed(Path(settings["state_dir"]), by_lun=name == "metrics" or opens_metrics)
        if name == "metrics":
            app: Any = metrics_app(feed)
        else:
            config = settings.get("config")
            app = web_app(
                feed,
                settings["token"],
                allows_faults=settings["allows_faults"],
                open_metrics=opens_metrics,
                admin_token=settings.get("admin_token"),
                site=config and ActionContext(Path(config), Path(settings["state_dir"])),
            )
        listen(app, _socket_of(given))
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def _socket_of(given: Any) -> socket.socket:
    if sys.platform == "win32":
        return socket.fromshare(bytes.fromhex(given))
    return socket.socket(fileno=given)


main()
