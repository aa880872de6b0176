"""Measure the worst read latency during a reload and during `status`.

The client and the requests share a process, which adds a few ms to the figures.
"""

import asyncio
import time
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any

from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Portal, Session
from scripts.deletion import temporary_directory
from tests.support.servers.server import Server, portals_of, serve_command, toml_document
from tests.support.storage.images import MIB
from tests.support.system.process import child

TARGETS, LUNS = 50, 5


def _name(number: int) -> str:
    return f"iqn.2026-11.example.test:target{number}"


def _write_config(path: Path, targets: int) -> None:
    """Write a config with all disks, and the first `targets` targets."""
    tables: dict[str, dict[str, Any]] = {
        "server": {"portals": ["127.0.0.1:0"], "state_dir": path.parent / "state"}
    }
    for number in range(TARGETS):
        disks = [f"disk{number}-{lun}" for lun in range(LUNS)]
        tables.update({f"disks.{disk}": {"path": "ram:", "size": MIB} for disk in disks})
        if number < targets:
            table = {"luns": dict(enumerate(disks)), "initiators": ["*"]}
            tables[f'targets."{_name(number)}"'] = table
    path.write_text(toml_document(tables), encoding="utf-8")


async def _longest_read_s(session: Session, work: Awaitable[object]) -> float:
    """Read from LUN 0 until `work` is done. Return how long the slowest read took."""
    working, longest_s = asyncio.ensure_future(work), 0.0
    while not working.done():
        started_s = time.monotonic()
        await session.read(0, 0, 8)
        longest_s = max(longest_s, time.monotonic() - started_s)
    working.result()
    return longest_s


async def _measure(server: Server, config: Path, rounds: int) -> tuple[float, float, float]:
    """Return the longest read during reloads, that during `status`, and the longest `status`."""
    state_dir, during_reload_s, during_status_s, status_s = config.parent / "state", 0.0, 0.0, 0.0

    async def request(name: str, **arguments: object) -> None:
        response = await asyncio.to_thread(ask, state_dir, name, **arguments)
        if name == "reload" and not response["applied"]:
            raise AssertionError(response)

    async with Session.connect(Portal(*server.address), _name(0)) as session:
        await session.ready(0)
        for number in range(2 * rounds):
            _write_config(config, TARGETS // 2 if number % 2 == 0 else TARGETS)
            reload = request("reload", config=str(config), dry_run=False, force=False)
            during_reload_s = max(during_reload_s, await _longest_read_s(session, reload))
            started_s = time.monotonic()
            during_status_s = max(
                during_status_s, await _longest_read_s(session, request("status"))
            )
            status_s = max(status_s, time.monotonic() - started_s)
    return during_reload_s, during_status_s, status_s


def reload_latency(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Remove and restore half of the targets, and request the status, while an initiator reads."""
    with temporary_directory(dir=target.directory) as temporary:
        config = Path(temporary) / "config.toml"
        _write_config(config, TARGETS)
        environment = {"PYTHONPATH": str(target.source)}
        with child(serve_command(config), cwd=Path(temporary), env=environment) as process:
            process.wait_for_line(r"event=ready\b")
            server = Server(process, portals_of(process))
            measured = asyncio.run(_measure(server, config, options.rounds))
    for title, elapsed_s in zip(
        ("longest 4 KiB read during a reload", "longest 4 KiB read during `status`", "`status`"),
        measured,
        strict=True,
    ):
        yield Figure(
            f"{title}, {TARGETS * LUNS} LUNs in {TARGETS} targets", f"{elapsed_s * 1000:.0f} ms"
        )
