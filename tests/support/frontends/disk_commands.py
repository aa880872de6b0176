"""Run the commands of `pyiscsi-target disk` in this process."""

import json
from pathlib import Path

from click.testing import CliRunner, Result

from pyiscsi_target.cli import main


def disk(*arguments: object) -> Result:
    """Run a command."""
    return CliRunner().invoke(main, ["disk", *map(str, arguments)])


def done(*arguments: object) -> str:
    """Run a command that must succeed. Return its output."""
    result = disk(*arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def refused(*arguments: object, status: int = 1) -> str:
    """Run a command that must fail. Return its error message."""
    result = disk(*arguments)
    assert result.exit_code == status, result.output
    return result.stderr


def image_info(path: Path) -> dict[str, object]:
    """Return what `disk info` prints about an image."""
    image_info: dict[str, object] = json.loads(done("info", path, "--json"))
    return image_info


def names(directory: Path) -> list[str]:
    """Return the sorted names of the files in a directory."""
    return sorted(path.name for path in directory.iterdir())
