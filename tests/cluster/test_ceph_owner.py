"""Servers that take over the same Ceph disk in turn: only the latest one can write."""

import asyncio
import signal
from itertools import count

import pytest

from pyiscsi_target.client import ConnectionLost, Initiator, Portal, Session
from pyiscsi_target.client.reservations import Reservations
from pyiscsi_target.scsi.reservations import ReservationType
from tests.support.protocol.peer import PATIENCE_S
from tests.support.servers.server import TARGET, Setup, serving

BLOCKS = 16
OLD, NEW = 0x1111, 0x2222
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
_numbers = count()


@pytest.fixture
def machine(ceph, tmp_path):
    """Return a function that gives a server's setup and directory. All share one disk."""
    name = f"owner-{next(_numbers)}"
    ceph.rbd("create", name, "--size", "64M")

    def machine(folder):
        (tmp_path / folder).mkdir(exist_ok=True)
        server = {"ceph_conf": ceph.conf, "ceph_object": name}
        return Setup({"disk": {"path": f"rbd:rbd/{name}"}}, server=server), tmp_path / folder

    return machine


def connect(server, node):
    initiator = Initiator(f"iqn.2026-11.example.test:{node}")
    return Session.connect(Portal(*server.address), TARGET, initiator)


def block(number, version):
    return (b"%d %b " % (number, version)).ljust(512, b".")


async def test_next_server_takes_over_from_a_killed_one(machine):
    """No clean shutdown is needed, and the reservation survives even without APTPL."""
    with serving(*machine("one")) as first:
        async with connect(first, "a") as host:
            await host.ready(0)
            reservations = Reservations(host, 0)
            await reservations.register(OLD)
            await reservations.reserve(OLD, TYPE)
            await host.write(0, 0, block(0, b"old"))
            first.process.kill()
    with serving(*machine("two")) as second:
        async with connect(second, "b") as host:
            await host.ready(0)
            assert await host.read(0, 0, 1) == block(0, b"old")
            held = await Reservations(host, 0).read_reservation()
            assert held is not None
            assert held.key == OLD


async def test_a_frozen_server_writes_nothing_after_its_successor(machine):
    with serving(*machine("one")) as first:
        victim = await connect(first, "a")
        await victim.ready(0)
        reservations = Reservations(victim, 0)
        await reservations.register(OLD)
        await reservations.reserve(OLD, TYPE)
        first.process.send_signal(signal.SIGSTOP)
        late = [
            asyncio.create_task(victim.write(0, number, block(number, b"old")))
            for number in range(BLOCKS)
        ]
        with serving(*machine("two")) as second:
            async with connect(second, "b") as host:
                await host.ready(0)
                takeover = Reservations(host, 0)
                await takeover.register(NEW)
                await takeover.preempt(NEW, OLD, TYPE)
                for number in range(BLOCKS):
                    await host.write(0, number, block(number, b"new"))
                first.process.send_signal(signal.SIGCONT)
                first.process.wait_for_line(r"event=replaced\b")
                async with asyncio.timeout(PATIENCE_S):
                    outcomes = await asyncio.gather(*late, return_exceptions=True)
                assert all(isinstance(one, ConnectionLost) for one in outcomes), outcomes
                for number in range(BLOCKS):
                    assert await host.read(0, number, 1) == block(number, b"new")
            # The old server restarts, and finds that the disk has a new owner.
            first.process.wait_for_line(r"event=start_failed .*belongs to the running server")
            assert first.process.wait() == 1
        await victim.close()
