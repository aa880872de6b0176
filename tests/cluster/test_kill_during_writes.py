"""A server that is killed with writes in flight has stored all that it acknowledged."""

import asyncio
from functools import partial

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from tests.support.protocol.peer import Peer
from tests.support.servers.server import Setup, serving, wait_for_host_record
from tests.support.storage.vhdx_disks import child_of_full_image

BLOCKS = 8
LENGTH = BLOCKS * 512
DEPTH = 16
ACKNOWLEDGED = 100  # writes before the kill


def data_of(number):
    return (number + 1).to_bytes(8) * (LENGTH // 8)


def lba_of(number):
    """Scatter the writes, so that each is the first to its part of a child."""
    return number * 33 * BLOCKS


async def write_until_killed(process, address, wait_for_record, *, fua, awaits_close=True):
    """Return the numbers of the writes that were acknowledged."""
    with await Peer.connect(address) as peer:
        await (await peer.log_in()).ready()
        if not fua:
            assert not (await peer.command(write_16(BLOCKS, BLOCKS), data=data_of(0))).status
            await asyncio.to_thread(wait_for_record)
        numbers = {}
        before = len(peer.finished)
        for number in range(ACKNOWLEDGED + DEPTH):
            if number >= DEPTH:
                await peer.receive_one()
            cdb = write_16(lba_of(number), BLOCKS, fua=fua)
            tag, pdu = peer.scsi(cdb, data=data_of(number), immediate_bytes=LENGTH)
            numbers[tag] = number
            await peer.send(pdu)
        process.kill()
        if awaits_close:
            await peer.take_all()
        tags = peer.finished[before:]
        assert {(await peer.finish(tag)).status for tag in tags} == {0}
        return [numbers[tag] for tag in tags]


async def read_back(address, numbers):
    with await Peer.connect(address) as peer:
        await (await peer.log_in()).ready()
        for number in numbers:
            done = await peer.command(read_16(lba_of(number), BLOCKS), read_bytes=LENGTH)
            assert done.data == data_of(number)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fua"),
    [("disk.img", True), ("disk.vhdx", True), ("child.vhdx", True), ("child.vhdx", False)],
)
def test_acknowledged_writes_survive_a_kill(tmp_path, io_engine, name, fua):
    if name == "child.vhdx":
        child_of_full_image(tmp_path / name, 16 << 20)
    setup = Setup({"disk": {"path": name, "size": "16MiB"}})
    with serving(setup, tmp_path, command=io_engine.command or None) as server:
        wait = partial(wait_for_host_record, tmp_path / "state")
        numbers = asyncio.run(write_until_killed(server.process, server.address, wait, fua=fua))
    assert len(numbers) >= ACKNOWLEDGED // 2
    with serving(setup, tmp_path) as server:
        asyncio.run(read_back(server.address, numbers))
