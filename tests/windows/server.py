"""A server process on Windows' Python."""

import json
import re
from contextlib import contextmanager

from pyiscsi_target.client import Portal
from tests.support.servers.server import portals_of
from tests.support.system.process import child
from tests.windows.shell import run_inside

START_S = 300  # Wine is slow on a busy machine
DIRECTORY = "Büro 日本 1"  # no ANSI code page has all of these letters
_SAVE_HOSTS = """
import pathlib, sys
from pyiscsi_target.admin.control import ask
from pyiscsi_target.config.load import load_config
ask(load_config(pathlib.Path(sys.argv[1])).server.state_dir, "writes_checked", initiator="unknown")
"""


def json_in(output):
    """Parse a command's JSON, which may follow its warnings."""
    start = re.search(r"(?m)^[{\[]", output)
    assert start is not None, output
    return json.JSONDecoder().raw_decode(output, start.start())[0]


def wait_for_host_record(windows, config):
    """Like the function in `tests.support.servers.server`, which cannot reach this server."""
    done = run_inside(windows, "-c", _SAVE_HOSTS, config)
    assert done.returncode == 0, done.stdout


@contextmanager
def serving(windows, config, program=("-m", "pyiscsi_target"), *, allowed_error=None):
    """Yield the process and its portal. Like a user's server, it is not in Python's UTF-8 mode."""
    command = [*windows.command, *program, "serve", config]
    with child(command, env={**windows.environment, "PYTHONUTF8": "0"}, merge=True) as process:
        process.wait_for_line(r"event=ready\b", timeout_s=START_S)
        host, _, port = portals_of(process)[0].rpartition(":")
        yield process, Portal(host, int(port))
        error = rf"level=error(?!.* event={allowed_error}\b)" if allowed_error else "level=error"
        assert not process.matches(f"{error}|Traceback"), process.output
