"""Formats the commands that a server prints for another terminal."""

import os
import shutil
import sys
from pathlib import Path

from . import shell

_PROGRAM = "pyiscsi-target"


def own_command(*arguments: str | Path) -> str:
    """Return a command that starts this program as the server was started.

    It has the program's path if the name would not be found, as after `make serve` or under sudo.
    """
    started = Path(sys.argv[0]).absolute()
    program: list[str | Path] = [_PROGRAM]
    if sys.platform != "win32" and started.name == _PROGRAM:
        if os.geteuid() == 0 and "SUDO_UID" in os.environ:
            program = ["sudo", started]
        elif shutil.which(_PROGRAM) is None:
            program = [started]
    return shell.join(map(str, [*program, *arguments]))
