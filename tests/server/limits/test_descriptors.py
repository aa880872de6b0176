"""The open file limit is raised, and connections cannot exhaust it."""

import contextlib
import os
import socket
import sys

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import Portal, Reservations, Session
from pyiscsi_target.server.limits import descriptors
from pyiscsi_target.server.limits.descriptors import (
    CONNECTIONS_MAX,
    RESERVED,
    descriptor_shortage,
    room_for_connections,
)
from pyiscsi_target.storage.base import IoRoute
from pyiscsi_target.storage.file.engine.page_cache import direct_alignment
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from tests.support.servers.server import TARGET, Setup, events, serving
from tests.support.storage.aged_disks import Chain
from tests.support.system.process import run_tool, tool

MIB = 1 << 20


class Limits:
    """A fake `resource` module."""

    RLIMIT_NOFILE = 7
    RLIM_INFINITY = -1

    def __init__(self, soft, hard):
        self.limits = soft, hard

    def getrlimit(self, kind):
        assert kind == self.RLIMIT_NOFILE
        return self.limits


def room(monkeypatch, soft, connections=0):
    monkeypatch.setattr(descriptors, "resource", Limits(soft, soft))
    return room_for_connections(connections)


@pytest.mark.parametrize(
    ("hard", "files", "is_enough"),
    [(1024, 400, True), (1024, 510, False), (100, 60, False), (Limits.RLIM_INFINITY, 9999, True)],
)
def test_shortage_is_reported_if_the_images_exceed_the_limit(monkeypatch, hard, files, is_enough):
    monkeypatch.setattr(descriptors, "resource", Limits(64, hard))
    why = descriptor_shortage(files, files)
    assert (why is None) == is_enough
    assert why is None or f"the limit is {hard};" in why


def lab_with_snapshots(directory, **settings):
    """Return a lab whose only disk has three snapshots."""
    chain = Chain(directory / "disk.vhdx", MIB)
    for _ in range(3):
        chain.add_child()
    return Setup({"disk": {"path": chain.paths[-1], **settings}})


def check(monkeypatch, config, limit):
    monkeypatch.setattr(descriptors, "resource", Limits(limit, limit))
    monkeypatch.setattr(descriptors, "_FOR_SERVER", 0)  # this margin would cover a few snapshots
    return CliRunner().invoke(main, ["check", str(config)])


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("io_route", ["auto", "threads"])
def test_check_counts_the_files_that_snapshots_take_here(tmp_path, monkeypatch, io_route):
    setup = lab_with_snapshots(tmp_path, io_route=io_route)
    config = setup.write(tmp_path)
    request = DiskRequest(base=tmp_path, io_route=IoRoute(io_route))
    before = len(os.listdir("/dev/fd"))
    with open_store(str(setup.disks["disk"]["path"]), request):
        needed = descriptors._FOR_SERVER_MIN + len(os.listdir("/dev/fd")) - before
    assert check(monkeypatch, config, needed).exit_code == 0
    too_few = needed - 2
    with config.open("rb") as file:
        if not direct_alignment(file.fileno()):  # `check` then counts one for each of the 4 files
            too_few = descriptors._FOR_SERVER_MIN + 3
    result = check(monkeypatch, config, too_few)
    assert result.exit_code == 1
    assert f"the limit is {too_few};" in result.output


def test_check_ignores_the_snapshots_of_a_closed_disk(tmp_path, monkeypatch):
    setup = lab_with_snapshots(tmp_path)
    setup.target = {"enabled": False}
    limit = descriptors._FOR_SERVER_MIN + 2
    assert check(monkeypatch, setup.write(tmp_path), limit).exit_code == 0


@pytest.mark.parametrize("system", ["linux", "darwin"])
def test_open_files_and_a_reserve_are_subtracted(monkeypatch, system):
    monkeypatch.setattr(sys, "platform", system)
    before = room(monkeypatch, 1024)
    assert 512 < before <= 1024 - RESERVED
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(open(os.devnull))
        assert room(monkeypatch, 1024) == before - 10
        assert room(monkeypatch, 1024, connections=10) == before


@pytest.mark.parametrize(
    ("soft", "expected"),
    [(1 << 20, CONNECTIONS_MAX), (Limits.RLIM_INFINITY, CONNECTIONS_MAX), (4, 1)],
)
def test_connection_limit_is_clamped(monkeypatch, soft, expected):
    assert room(monkeypatch, soft) == expected


RAISE = """
import resource
from pyiscsi_target.server.limits.descriptors import raise_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 200))
raise_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE))
"""


def test_the_soft_limit_is_raised_to_the_hard_one():
    assert run_tool([sys.executable, "-c", RAISE]).stdout == "(200, 200)\n"


@pytest.mark.slow
async def test_host_can_log_in_during_a_connection_flood(tmp_path):
    """The flood has more connections than the server may open files."""
    setup = Setup(
        {"disk": {"path": tmp_path / "disk.img", "size": MIB}}, server={"login_timeout_s": 600}
    )
    command = [tool("prlimit"), "--nofile=160:160"]
    with serving(setup, tmp_path, command=command) as server, contextlib.ExitStack() as flood:
        (warning,) = events(server.process, "few_descriptors")
        assert 0 < int(warning["possible"]) < 160
        for number in range(200):
            idle = flood.enter_context(socket.create_connection(server.address))
            if number % 2:
                idle.sendall(b"\x43")
        async with Session.connect(Portal(*server.address), TARGET) as node:
            await node.ready(0)
            for key in range(1, 41):
                await Reservations(node, 0).register_and_ignore(key)


def test_connection_limit_on_windows_fits_select(monkeypatch):
    monkeypatch.setattr(descriptors, "resource", None)
    assert descriptors.room_for_connections(0) < 512
