"""After garbage and reset connections, the server still serves other initiators."""

import contextlib
import os
import random

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import BHS_LENGTH
from pyiscsi_target.iscsi.pdu import DataIn
from tests.support.protocol.peer import Peer
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.images import MIB

DISKS = {"disk": {"path": "disk.img", "size": 16 * MIB}}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("server")


@pytest.fixture(scope="module")
def server(directory):
    with serving(Setup(DISKS), directory) as server:
        yield server


@contextlib.contextmanager
def short_login_timeout(directory):
    """Shorten the timeout only during the block, so that correct clients need not meet it."""

    def reload(**settings):
        Setup(DISKS, server=settings).write(directory)
        assert ask(directory / "state", "reload")["applied"]

    reload(login_timeout_s=0.1)
    try:
        yield
    finally:
        reload()


async def assert_serves(server):
    """Check that a new client can write and read, and that no traceback was logged."""
    data = os.urandom(65536)
    async with Session.connect(Portal(*server.address), TARGET) as session:
        await session.ready(0)
        await session.write(0, 0, data)
        assert await session.read(0, 0, 128) == data
    assert server.process.running
    assert not server.process.matches("Traceback"), server.process.output


def bhs(opcode, flags=0x80, length=0, ahs_words=0):
    header = bytearray(BHS_LENGTH)
    header[0:2] = opcode, flags
    header[4] = ahs_words
    header[5:8] = length.to_bytes(3)
    return bytes(header)


def noise(seed):
    return random.Random(seed).randbytes(4096)


GARBAGE = {
    "nothing": b"",
    "one byte": b"\x43",
    "zeroes": bytes(4096),
    "ones": b"\xff" * 4096,
    "http": b"GET / HTTP/1.1\r\nHost: disks\r\n\r\n" * 4,
    "16 MiB login": bhs(0x43, 0x87, 0xFFFFFF) + bytes(65536),
    "command before login": bhs(0x01, 0xC1),
    "login with every AHS word": bhs(0x43, 0x87, 0, 255) + bytes(1020),
    "login without keys": bhs(0x43, 0x87),
    "half a login": bhs(0x43, 0x87, 512) + b"InitiatorName=iqn.2026-11.example.test:x",
    "login keys without end": bhs(0x43, 0x47, 8192) + b"X=" + b"y" * 8190,
    **{f"noise {seed}": noise(seed) for seed in range(8)},
}


@pytest.mark.slow
@pytest.mark.parametrize("garbage", GARBAGE)
async def test_garbage_instead_of_a_login_closes_the_connection(server, directory, garbage):
    with await Peer.connect(server.address) as peer:
        await peer.send(GARBAGE[garbage])
        with short_login_timeout(directory):
            await peer.wait_closed()  # after the login timeout at the latest
    await assert_serves(server)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_server_survives_garbage_in_full_feature_phase(server, seed):
    with await Peer.connect(server.address) as peer:
        await peer.log_in()
        with contextlib.suppress(OSError):
            await peer.send(noise(seed) * 4)
        peer.reset()
    await assert_serves(server)


async def test_garbage_does_not_affect_another_session(server):
    async with Session.connect(Portal(*server.address), TARGET) as honest:
        await honest.ready(0)
        for seed in range(8):
            with await Peer.connect(server.address) as peer:
                await peer.send(noise(seed))
            await honest.read(0, 0, 8)
    await assert_serves(server)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("sent_bytes", [0, 1, BHS_LENGTH, BHS_LENGTH + 1000])
async def test_reset_during_a_write_burst_leaves_each_block_old_or_new(server, sent_bytes):
    old, new = bytes(MIB), b"\xa5" * MIB
    async with Session.connect(Portal(*server.address), TARGET) as session:
        await session.ready(0)
        await session.write(0, 0, old)
    with await Peer.connect(server.address) as peer:
        await peer.log_in(keys={"InitialR2T": "Yes", "ImmediateData": "No"})
        await peer.ready()
        _, command = peer.scsi(write_16(0, MIB // 512), data=new, serve=False)
        await peer.send(command)
        torn = peer.data_out(await peer.r2t(), new)
        await peer.send(torn[:sent_bytes])
        peer.reset()
    async with Session.connect(Portal(*server.address), TARGET) as session:
        await session.ready(0)
        data = await session.read(0, 0, MIB // 512)
    blocks = {data[at : at + 512] for at in range(0, MIB, 512)}
    assert blocks <= {old[:512], new[:512]}
    await assert_serves(server)


async def test_server_survives_a_reset_during_a_read_burst(server):
    """An initiator requests much more than it reads, and resets the connection."""
    for _ in range(4):
        with await Peer.connect(server.address) as peer:
            await peer.log_in()
            await peer.ready()
            for _ in range(16):
                await peer.send(peer.scsi(read_16(0, 2048), read_bytes=MIB)[1])
            response, _ = await peer.receive()
            assert isinstance(response, DataIn)
            peer.reset()
    await assert_serves(server)


async def test_the_same_isid_again_reinstates_the_session(server):
    with await Peer.connect(server.address) as first, await Peer.connect(server.address) as second:
        await first.log_in()
        await second.log_in()
        await second.ready()
        assert (await second.command(read_16(0, 1), read_bytes=512)).status == 0
        await first.wait_closed()
        await second.log_out()
    await assert_serves(server)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("header", [False, True])
@pytest.mark.parametrize("data", [False, True])
async def test_data_round_trips_with_every_digest_combination(server, header, data):
    initiator = Initiator(header_digest=header, data_digest=data)
    content = os.urandom(MIB + 512 * 3)
    async with Session.connect(Portal(*server.address), TARGET, initiator) as session:
        agreed = session.parameters
        assert (agreed.header_digest, agreed.data_digest) == (header, data)
        await session.ready(0)
        await session.write(0, 1, content)
        assert await session.read(0, 1, len(content) // 512) == content
    await assert_serves(server)
