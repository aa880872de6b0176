"""The command line and the states of this program's Windows service. Does no I/O."""

import re
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple, Self

RUN = ("service", "run", "--name")  # followed by the service's name and its config
_ARGUMENTS = " ".join(("-I", "-m", "pyiscsi_target", *RUN))  # -I: ignore PYTHON* and user packages
_COMMAND = re.compile(rf'"([^"]+)" {_ARGUMENTS} \S+ "?([^"]+)"?')


class State(IntEnum):
    """The Windows service states that this program's service uses."""

    STOPPED = 1
    START_PENDING = 2
    STOP_PENDING = 3
    RUNNING = 4


class InstalledService(NamedTuple):
    """A service that runs this program."""

    name: str
    python: Path
    config: Path

    @classmethod
    def parse(cls, name: str, command: str) -> Self | None:
        """Return the service that runs `command`, or None if that is another program."""
        match = _COMMAND.fullmatch(command)
        return match and cls(name, Path(match[1]), Path(match[2]))

    @property
    def command(self) -> str:
        # Unquoted, "C:\Program Files\..." would first try to run C:\Program.exe.
        config = f'"{self.config}"' if " " in str(self.config) else self.config
        return f'"{self.python}" {_ARGUMENTS} {self.name} {config}'

    @property
    def account(self) -> str:
        return rf"NT SERVICE\{self.name}"

    @property
    def log(self) -> Path:
        return log_of(self.config)


def log_of(config: Path) -> Path:
    """Return the log file of the service that serves `config`."""
    return config.with_suffix(".log")
