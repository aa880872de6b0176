"""Measure the CPU time of quick commands, as a ratio to that of importing their dependencies."""

import os
import resource
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from scripts.deletion import temporary_directory
from tests.support.servers.server import TARGET, serve_command, toml_document
from tests.support.system.process import child

RUNS_PER_ROUND = 5
COMMANDS = ("status", "target list")
BASELINE = """
import asyncio, click, pydantic, tomlkit

class Model(pydantic.BaseModel):
    name: str
"""


def _cpu_s(arguments: list[str], directory: str, source: Path) -> float:
    environment = {**os.environ, "PYTHONPATH": str(source)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=directory, env=environment, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def start_up(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Alternate each command with a program that imports asyncio, click, tomlkit and a model."""
    tables = {
        "server": {"portals": ["127.0.0.1:0"], "state_dir": "state", "web": False},
        "disks.data": {"path": "data.vhdx", "size": "8MiB"},
        f'targets."{TARGET}"': {"luns": {0: "data"}, "initiators": ["*"]},
    }
    with temporary_directory(dir=target.directory) as directory:
        config = Path(directory, "config.toml")
        config.write_text(toml_document(tables), encoding="utf-8")
        environment = {"PYTHONPATH": str(target.source)}
        with child(serve_command(config), cwd=Path(directory), env=environment) as server:
            server.wait_for_line(r"event=ready\b")
            for command in COMMANDS:
                arguments = ["-m", "pyiscsi_target", *command.split(), str(config)]
                ratio = statistics.median(
                    _cpu_s(arguments, directory, target.source)
                    / _cpu_s(["-c", BASELINE], directory, target.source)
                    for _ in range(RUNS_PER_ROUND * options.rounds)
                )
                title = f"CPU time of `{command}`, relative to importing its dependencies"
                yield Figure(title, f"{ratio:.2f}")
