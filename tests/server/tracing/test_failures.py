"""The tables of failed commands and Reject PDUs in the status report."""

import errno
import os

import pytest

from pyiscsi_target.client.cdbs import inquiry, read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.iscsi.pdu import Reject, SnackRequest
from pyiscsi_target.server.tracing import failures
from pyiscsi_target.storage.file.engine.blocking import BlockingFile
from pyiscsi_target.storage.file.errors import storage_error
from tests.support.protocol.pdus import frame
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NODE_1, NODE_2 = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"
REPORT_TARGET_PORT_GROUPS = bytes.fromhex("a30a00000000000004000000")
PAST_THE_END = 1 << 40


@pytest.fixture
async def live(tmp_path):
    disks = {"disk": {"path": "disk.img", "size": "1 MiB", "io_route": "threads"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        yield live


def failed_commands(live):
    """Return the rows, except those of the unit attentions after a login."""
    rows = live.app.status.report()["failed_commands"]
    return [row for row in rows if row["command"] != "TEST UNIT READY"]


@pytest.mark.slow
async def test_rejected_command_is_described_and_raises_no_alert(live):
    peer = await live.log_in(initiator=NODE_1)
    problems = live.app.status.report()["problems"]
    await peer.command(REPORT_TARGET_PORT_GROUPS, read_bytes=1024)

    [row] = failed_commands(live)
    assert row.pop("first_time") == row.pop("last_time")
    assert row == {
        "initiator": NODE_1,
        "target": TARGET,
        "lun": 0,
        "disk": "disk",
        "command": "REPORT TARGET PORT GROUPS",
        "details": {},
        "cdb": REPORT_TARGET_PORT_GROUPS.hex(),
        "status": "CHECK CONDITION",
        "sense": "ILLEGAL REQUEST, 24h/00h INVALID FIELD IN CDB (byte 1, bit 4)",
        "count": 1,
    }
    assert live.app.status.report()["problems"] == problems


@pytest.mark.slow
async def test_failures_are_recorded_wherever_they_arise(live, monkeypatch):
    def fail_to_read(self, offset_bytes, into):
        raise storage_error(OSError(errno.EIO, os.strerror(errno.EIO)), "read", self.name)

    owner, peer = await live.log_in(initiator=NODE_1), await live.log_in(initiator=NODE_2)
    live.allowed_error = "disk_error"
    monkeypatch.setattr(BlockingFile, "read_all", fail_to_read)
    await peer.command(read_16(0, 1), read_bytes=512)  # submitted by the fast path
    await peer.command(read_16(0, 1), read_bytes=512, lun=7)  # by the target device
    await peer.command(write_16(PAST_THE_END, 1), data=bytes(512))  # before its R2T
    await peer.command(write_16(0, 1), data=bytes(512), read_bytes=512)  # by the iSCSI engine
    await reserve_out(owner, REGISTER, 0, 1)
    await reserve_out(owner, RESERVE, 1)
    await peer.command(write_16(0, 1), data=bytes(512), immediate_bytes=512)  # by the slow path

    found = [
        (row["lun"], row["disk"], row["sense"] or row["status"]) for row in failed_commands(live)
    ]
    assert found == [
        (0, "disk", "MEDIUM ERROR, 11h/00h UNRECOVERED READ ERROR"),
        (7, None, "ILLEGAL REQUEST, 25h/00h LOGICAL UNIT NOT SUPPORTED"),
        (0, "disk", "ILLEGAL REQUEST, 21h/00h LOGICAL BLOCK ADDRESS OUT OF RANGE"),
        (0, "disk", "ILLEGAL REQUEST, 0Eh/03h INVALID FIELD IN COMMAND INFORMATION UNIT"),
        (0, "disk", "RESERVATION CONFLICT"),
    ]


@pytest.mark.slow
async def test_commands_without_a_response_are_recorded(live):
    peer, store = await live.log_in(), live.hold()
    tag, read = peer.scsi(read_16(0, 1), read_bytes=512)
    _, write = peer.scsi(write_16(8, 1), data=bytes(512), serve=False)
    await peer.send(read, write)
    await peer.r2t()
    await peer.manage(TaskManagement.ABORT_TASK, tag=tag)
    peer.reset()
    await live.until(lambda: not live.app.connections.sessions.by_tsih)
    store.gate.set()

    found = [(row["command"], row["status"], row["count"]) for row in failed_commands(live)]
    assert found == [("READ(16)", "NO RESPONSE", 1), ("WRITE(16)", "NO RESPONSE", 1)]


async def test_repeats_share_a_row_but_different_pages_do_not(live):
    peer = await live.log_in()
    for number in range(3):
        await peer.command(read_16(PAST_THE_END + number, 1), read_bytes=512)
        await peer.command(inquiry(64 + number, 0xC0), read_bytes=64)
        await peer.command(inquiry(64, 0xC1), read_bytes=64)

    assert [(row["details"], row["count"]) for row in failed_commands(live)] == [
        ({"lba": PAST_THE_END + 2, "blocks": 1}, 3),
        ({"page": "0xc0"}, 3),
        ({"page": "0xc1"}, 3),
    ]


@pytest.mark.slow
async def test_flood_of_different_probes_displaces_only_its_own_kind(live):
    quiet, noisy = await live.log_in(initiator=NODE_1), await live.log_in(initiator=NODE_2)
    await quiet.command(inquiry(64, 0xC0), read_bytes=64)
    await reserve_out(quiet, REGISTER, 0, 1)
    await reserve_out(quiet, RESERVE, 1)
    await noisy.command(write_16(0, 1), data=bytes(512))
    for lun in range(1, 150):
        await noisy.command(read_16(0, 1), read_bytes=512, lun=lun)
        await noisy.command(write_16(0, 1), data=bytes(512), lun=lun)

    assert len(live.app.status.report()["failed_commands"]) == failures.COMMAND_ROWS_MAX
    probe, conflict, *_, newest = failed_commands(live)
    assert probe["initiator"] == NODE_1
    assert conflict["status"] == "RESERVATION CONFLICT"
    assert newest["lun"] == 149


async def test_rejects_are_recorded_and_strangers_cannot_displace_them(live):
    async def send_rejected(peer, pdu):
        await peer.send(pdu)
        response, _ = await peer.receive()
        assert isinstance(response, Reject)

    peer = await live.log_in(initiator=NODE_1)
    await send_rejected(peer, frame(SnackRequest()))
    await send_rejected(peer, frame(SnackRequest()))
    await send_rejected(peer, peer.text([("MaxBurstLength", "Reject")])[1])
    for number in range(failures.REJECT_ROWS_MAX):
        with await live.log_in(None, initiator=f"{NODE_2}-{number}") as stranger:
            await send_rejected(stranger, frame(SnackRequest()))

    rows = live.app.status.report()["rejected_pdus"]
    assert len(rows) == failures.REJECT_ROWS_MAX
    snack, text, *_ = rows
    assert (snack["initiator"], snack["pdu"], snack["count"]) == (NODE_1, "SNACK REQUEST", 2)
    assert snack["reason"] == "COMMAND NOT SUPPORTED"
    assert "MaxBurstLength" in text["detail"]
