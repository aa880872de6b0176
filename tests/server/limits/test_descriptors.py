"""The open file limit is raised, and connections cannot exhaust it."""

import contextlib
import os
import socket
import sys

import pytest

from pyiscsi_target.client import Portal, Reservations, Session
from pyiscsi_target.server.limits import descriptors
from pyiscsi_target.server.limits.descriptors import (
    CONNECTIONS_MAX,
    RESERVED,
    descriptor_shortage,
    room_for_connections,
)
from tests.support.servers.server import TARGET, Setup, events, serving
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
    why = descriptor_shortage(files)
    assert (why is None) == is_enough
    assert why is None or f"the limit is {hard};" in why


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
