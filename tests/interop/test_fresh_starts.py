"""A program that starts afresh under the name of a stale host gets no error."""

import asyncio
import json
from contextlib import asynccontextmanager
from importlib import import_module
from types import SimpleNamespace

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.qemu import by_options, qemu_io

bench = import_module("pyiscsi_target.cli.bench")

NODES = [f"iqn.2026-11.example.test:node{number}" for number in (1, 2)]


class GrowingSet(set[str]):
    """Keeps a refused host even after its logout."""

    def discard(self, element):
        pass


@asynccontextmanager
async def serving_stale_nodes(directory):
    """Yield a server that allows only the stale NODES, and check that it refuses no command."""
    disks = {"disk": {"path": "disk.img", "size": 8 * MIB}}
    config = config_of(directory, disks=disks, targets={TARGET: {"initiators": NODES}})
    async with serving(config, directory) as live:
        live.make_stale(*NODES)
        refused = live.app._units["disk"].stale_hosts.refused = GrowingSet()
        yield live
        assert not refused


def disk_of(live, directory, given_as):
    if given_as == "config":
        return directory / "config.toml"
    return f"iscsi://{Portal(*live.address())}/{TARGET}/0"


async def test_qemu_writes_before_it_has_read_a_block(tmp_path):
    async with serving_stale_nodes(tmp_path) as live:
        server = SimpleNamespace(portal=Portal(*live.address()))
        disk = by_options(server, initiator_name=NODES[0])
        commands = ["write -P 7 4096 4096", "flush", "read -P 7 4096 4096"]
        assert "wrote 4096/4096" in await asyncio.to_thread(qemu_io, disk, commands)


async def test_python_client_writes_before_it_has_read_a_block(tmp_path):
    async with (
        serving_stale_nodes(tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET, Initiator(NODES[0])) as session,
    ):
        await session.ready(0)
        await session.write(0, 8, b"w" * 512)
        await session.flush(0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("given_as", ["URL", "config"])
async def test_validation_with_writes_passes(tmp_path, given_as):
    options = ["--allow-writes", "--nodes", 2, "--challenge-wait", 0, "--json"]
    if given_as == "URL":
        options += [word for name in NODES for word in ("--initiator-name", name)]
    async with serving_stale_nodes(tmp_path) as live:
        result = await succeeds("validate", disk_of(live, tmp_path, given_as), *options)
        assert json.loads(result.stdout)["conclusion"] == "ready"


@pytest.mark.slow
@pytest.mark.parametrize("given_as", ["URL", "config"])
async def test_benchmark_with_writes_succeeds(tmp_path, monkeypatch, given_as):
    monkeypatch.setattr(bench, "LOADS", [load for load in bench.LOADS if load.writes][:1])
    options = "--allow-writes", "--lun", 0, "--seconds", 0.1, "--initiator-name", NODES[0]
    async with serving_stale_nodes(tmp_path) as live:
        await succeeds("bench", disk_of(live, tmp_path, given_as), *options)
