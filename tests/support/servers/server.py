"""Run the server as a child process, with a generated config and ports read from its log."""

import contextlib
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pyiscsi_target.admin.control import ask
from tests.support.system.process import Child, child

ROOT = Path(__file__).resolve().parents[3]
TARGET = "iqn.2026-11.example.test:disks"

PROGRAM = "pyiscsi_target"  # the module that is run

LISTENING = r"event=listening\b.*\bportal=\"?(?P<host>\[[^\]]+\]|[^:\s\"]+):(?P<port>\d+)"


def toml_value(value: Any) -> str:
    """Encode a TOML value. Strings, numbers, booleans and arrays look as in JSON."""
    if isinstance(value, Mapping):
        pairs = (f"{json.dumps(str(key))} = {toml_value(item)}" for key, item in value.items())
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, Path):
        return json.dumps(str(value))
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(toml_value, value)) + "]"
    return json.dumps(value)


def toml_document(tables: Mapping[str, Mapping[str, Any]]) -> str:
    """Encode a TOML document of tables. Their names are not quoted."""
    return "\n".join(
        f"[{name}]\n" + "".join(f"{key} = {toml_value(value)}\n" for key, value in table.items())
        for name, table in tables.items()
    )


@dataclass
class Setup:
    """The config of a server with one target."""

    disks: Mapping[str, Mapping[str, Any]]
    luns: Mapping[int, str] | None = None  # None: the disks in order, from LUN 0
    target: Mapping[str, Any] = field(default_factory=dict)
    server: Mapping[str, Any] = field(default_factory=dict)
    portals: Sequence[str] = ("127.0.0.1:0",)

    def document(self, directory: Path) -> str:
        luns = self.luns if self.luns is not None else dict(enumerate(self.disks))
        tables: dict[str, Mapping[str, Any]] = {
            "server": {
                "portals": self.portals,
                "state_dir": directory / "state",
                "web": False,
                **self.server,
            }
        }
        tables.update({f"disks.{name}": disk for name, disk in self.disks.items()})
        tables[f'targets."{TARGET}"'] = {"luns": luns, "initiators": ["*"], **self.target}
        return toml_document(tables)

    def write(self, directory: Path) -> Path:
        path = directory / "config.toml"
        path.write_text(self.document(directory), encoding="utf-8")
        return path


def serve_command(config: Path, *, python: str | Path = sys.executable) -> list[str | Path]:
    return [python, "-m", PROGRAM, "serve", config]


@dataclass
class Server:
    """A running server and its portals."""

    process: Child
    portals: list[str]

    @property
    def portal(self) -> str:
        return self.portals[0]

    @property
    def address(self) -> tuple[str, int]:
        host, _, port = self.portal.rpartition(":")
        return host.strip("[]"), int(port)

    def web(self) -> str:
        """Wait for the web UI, and return its address and port."""
        return self.process.wait_for_line(r"event=web url=http://(\S+)/")[1]

    def url(self, lun: int = 0, *, credentials: str = "", portal: int = 0) -> str:
        """Return a libiscsi URL. `credentials` is `user%secret`."""
        at = f"{credentials}@" if credentials else ""
        return f"iscsi://{at}{self.portals[portal]}/{TARGET}/{lun}"


Serve = Callable[[Setup], Server]  # the type of the `serve` fixture


def portals_of(process: Child) -> list[str]:
    return [f"{match['host']}:{match['port']}" for match in process.matches(LISTENING)]


@contextlib.contextmanager
def serving(
    setup: Setup,
    directory: Path,
    *,
    command: Sequence[str | Path] | None = None,
    options: Sequence[str] = (),
    source: Path | None = None,
) -> Iterator[Server]:
    """Run a server process during the block, and stop it with SIGTERM.

    `command` goes before the server's command (`taskset -c 0`), and `options` after it. With
    `source`, that checkout runs in a fresh interpreter. Use it if the time, memory or network
    namespace of the process matters.
    """
    config = setup.write(directory)
    is_forked = command is None and source is None and PROGRAM == "pyiscsi_target"
    start = ["serve", config] if is_forked else [*(command or ()), *serve_command(config)]
    env = {"PYTHONPATH": str(source or ROOT)}
    with child([*start, *options], cwd=directory, env=env, is_forked=is_forked) as process:
        process.wait_for_line(r"event=ready\b")
        server = Server(process, portals_of(process))
        yield server
        if process.running:
            status = process.stop()
            assert status == 0, f"drained with exit {status}:\n{process.output}"
        assert not process.matches(r"event=(internal_error|task_failed)\b"), process.output


def wait_for_host_record(state_dir: Path) -> None:
    """Wait until a server process caches the writes of the hosts that have already written.

    The file lists a writer before its save has finished, so watching it is not enough. The request
    to clear a host, even an unknown one, returns when all changes to the record are durable.
    """
    ask(state_dir, "writes_checked", initiator="iqn.2026-11.example.test:unknown")


def events(process: Child, name: str) -> list[dict[str, str]]:
    """Return the fields of each log line of this event."""
    pairs = re.compile(r'(\w+)=("(?:[^"\\]|\\.)*"|\S*)')
    return [
        {key: value.strip('"') for key, value in pairs.findall(match.string)}
        for match in process.matches(rf"event={re.escape(name)}\b")
    ]
