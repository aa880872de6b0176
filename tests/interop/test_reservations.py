"""Persistent reservations after the server is killed."""

from pyiscsi_target.client.cdbs import persistent_reserve_in, write_16
from tests.support.protocol.peer import Peer
from tests.support.protocol.reserving import (
    PREEMPT_AND_ABORT,
    REGISTER,
    RESERVE,
    persistent_reserve_out,
)
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB

NODE_1, NODE_2 = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"
KEY_1, KEY_2 = 0x11, 0x22
GOOD, CHECK_CONDITION, RESERVATION_CONFLICT = 0x00, 0x02, 0x18
READ_KEYS = persistent_reserve_in(0, 256)


async def reserve_out(node, action, key, action_key=0):
    return (await persistent_reserve_out(node, action, key, action_key)).status


async def write(node):
    return (await node.command(write_16(0, 1), data=bytes(512))).status


async def keys_of(node):
    done = await node.command(READ_KEYS, read_bytes=256)
    assert done.status == GOOD
    end = 8 + int.from_bytes(done.data[4:8])
    return [int.from_bytes(done.data[at : at + 8]) for at in range(8, end, 8)]


async def logged_in(address, initiator):
    node = await Peer.connect(address)
    await node.log_in(initiator=initiator)
    await node.command(bytes(6))  # clears the power-on unit attention
    return node


def setup_of(directory):
    disk = {"path": directory / "disk.img", "size": MIB}
    (directory / "state").mkdir(exist_ok=True)
    return Setup({"disk": disk}, server={"state_dir": directory / "state"})


async def test_failover_works_after_the_server_was_killed(tmp_path):
    setup = setup_of(tmp_path)
    (tmp_path / "first").mkdir()
    (tmp_path / "second").mkdir()
    with (
        serving(setup, tmp_path / "first") as server,
        await logged_in(server.address, NODE_1) as one,
        await logged_in(server.address, NODE_2) as two,
    ):
        assert await reserve_out(one, REGISTER, 0, KEY_1) == GOOD
        assert await reserve_out(two, REGISTER, 0, KEY_2) == GOOD
        assert await reserve_out(one, RESERVE, KEY_1) == GOOD
        server.process.kill()
    with (
        serving(setup, tmp_path / "second") as server,
        await logged_in(server.address, NODE_2) as two,
    ):
        assert await keys_of(two) == [KEY_1, KEY_2]
        assert await reserve_out(two, RESERVE, KEY_2) == RESERVATION_CONFLICT
        assert await reserve_out(two, PREEMPT_AND_ABORT, KEY_2, KEY_1) == GOOD
        assert await write(two) == GOOD
        with await logged_in(server.address, NODE_1) as one:
            assert await write(one) == RESERVATION_CONFLICT
            assert await keys_of(one) == [KEY_2]
