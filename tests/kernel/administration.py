"""What the target's administrator does while hosts are connected."""

import sys

from tests.support.servers.server import PROGRAM
from tests.support.system.process import run_tool


def secret_file(folder, secret):
    path = folder / f"{secret}.txt"
    path.touch(mode=0o600)
    path.write_text(secret, encoding="utf-8")
    return path


def command(*words):
    """Run a command of the program, and return its output."""
    return run_tool([sys.executable, "-m", PROGRAM, *words]).stdout
