"""A frozen initiator: all its traffic is held, and it is not notified."""

import pytest

from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.server import blackhole
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving

OTHER = "iqn.2026-11.example.test:other"
BLOCK = b"w" * 512
FREEZE = {"freeze": True, "initiator": INITIATOR}


def assert_silent(peer):
    """Check that nothing has arrived, not even end of file."""
    with pytest.raises(BlockingIOError):
        peer.socket.recv(1)


async def test_a_short_freeze_delays_commands(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        node, other = await live.log_in(), await live.log_in(initiator=OTHER)
        await reserve_out(node, REGISTER, 0, 1)
        await reserve_out(node, RESERVE, 1)
        store = live.hold()
        reading, read = node.scsi(read_16(1, 1), read_bytes=512)
        await node.send(read)
        await store.begun.get()
        live.app.faults.add(FREEZE)
        store.gate.set()  # its command completes, but the response is held
        writing, write = node.scsi(write_16(0, 1), data=BLOCK, immediate_bytes=512)
        await node.send(write)
        assert (await other.command(read_16(0, 1), read_bytes=512)).data == bytes(512)
        assert (await other.command(write_16(0, 1), data=BLOCK)).status == 0x18  # it is reserved
        await live.until(lambda: not live.app._units["disk"].tasks.unfinished)
        assert_silent(node)
        assert live.app.faults.report()[0]["commands"] == 2
        live.app.faults.clear()
        assert (await node.finish(reading)).data == bytes(512)
        assert not (await node.finish(writing)).status
        assert (await node.command(read_16(0, 1), read_bytes=512)).data == BLOCK


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_long_freeze_closes_the_session_silently(tmp_path):
    """The server times the node out as if it had failed, and accepts it again afterwards."""
    config = config_of(tmp_path, server={"ping_interval_s": 0.1, "ping_timeout_s": 0.1})
    async with serving(config, tmp_path) as live:
        node = await live.log_in()
        live.app.faults.add(FREEZE)
        _, write = node.scsi(write_16(0, 1), data=BLOCK, immediate_bytes=512)
        await node.send(write)
        await live.until(lambda: not live.app.connections.open)
        assert live.events("connection_lost")[0]["reason"] == "no answer to a ping"
        assert_silent(node)
        live.app.faults.clear()
        await node.wait_closed()
        again = await live.log_in()
        assert (await again.command(read_16(0, 1), read_bytes=512)).data == bytes(512)


async def test_a_frozen_initiator_cannot_log_in(tmp_path, monkeypatch):
    monkeypatch.setattr(blackhole, "LOGINS_MAX", 1)
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.app.faults.add({**FREEZE, "duration": "60min"})
        for _ in range(2):
            peer = await live.connect()
            await live.until(lambda: bool(live.app.connections.open))
            await peer.send(peer.login_request())
            await live.until(lambda: not live.app.connections.open)
        first, second = live.peers
        await first.wait_closed()  # the number of held sockets is limited
        assert_silent(second)
        await live.log_in(initiator=OTHER)
        live.app.faults.clear()
        await second.wait_closed()
        await live.log_in()


async def test_freeze_counts_commands_after_one_that_was_partly_received(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        node, other = await live.log_in(), await live.log_in(initiator=OTHER)
        like_commands = b"\1" * 512
        _, write = node.scsi(write_16(0, 1), data=like_commands, immediate_bytes=512)
        await node.send(write[:100])
        await other.command(read_16(0, 1), read_bytes=512)  # the server has read that part
        live.app.faults.add(FREEZE)
        await node.send(write[100:] + node.scsi(read_16(0, 1), read_bytes=512)[1])
        await other.command(read_16(0, 1), read_bytes=512)
        assert live.app.faults.report()[0]["commands"] == 2


async def test_alert_about_a_frozen_initiator_names_the_fault(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        lost = [
            Alert("redundancy_lost", "Lost.", "", initiator=name) for name in (INITIATOR, OTHER)
        ]
        live.app.alerts.add(lambda config_file: lost)
        live.app.faults.add({"latency": "1ms", "initiator": OTHER})
        live.app.faults.add(FREEZE)
        texts = [alert.text for alert in live.app.alerts.find()]
        assert texts == ["Lost. Injected fault 2 freezes this initiator.", "Lost."]
