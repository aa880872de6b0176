"""Task management and connection reinstatement cover every outstanding command of a session."""

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import FINAL, RejectReason, TaskManagement
from pyiscsi_target.iscsi.pdu import Reject
from pyiscsi_target.iscsi.text import decode_pairs
from pyiscsi_target.server.limits import memory_budget
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
OTHER_ISID = bytes(5) + b"\x01"
COMPLETE, SUCCEEDED = 0, 7
DISKS = {name: {"path": "ram:", "size": 4 * MIB} for name in ("disk", "second")}
ABORTS = [
    TaskManagement.ABORT_TASK,
    TaskManagement.ABORT_TASK_SET,
    TaskManagement.CLEAR_TASK_SET,
    TaskManagement.LOGICAL_UNIT_RESET,
    TaskManagement.TARGET_WARM_RESET,
]


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        yield live


def write(peer, letter, **more):
    return peer.scsi(write_16(0, 1), data=letter * BLOCK, immediate_bytes=BLOCK, **more)


async def first_byte(peer, lun=0):
    await peer.ready(lun=lun)
    return (await peer.command(read_16(0, 1), read_bytes=BLOCK, lun=lun)).data[:1]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("function", ABORTS)
@pytest.mark.parametrize("same_segment", [False, True])
async def test_an_aborted_write_that_waits_for_its_cmd_sn_never_runs(live, function, same_segment):
    peer, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
    depth = peer.max_cmd_sn - peer.cmd_sn
    skipped, missing = peer.scsi(bytes(6))
    aborted, early = write(peer, b"o")
    tag, abort = peer.management(function, tag=aborted)
    await peer.send(early, abort, missing if same_segment else b"")
    assert (await peer.finish(tag)).pdu.response == COMPLETE
    if not same_segment:
        await other.ready()
        await other.command(write_16(0, 1), data=b"n" * BLOCK)
        await peer.send(missing)
    await peer.finish(skipped)
    assert await first_byte(peer) == (b"\0" if same_segment else b"n")
    assert aborted not in peer.finished
    assert peer.max_cmd_sn - peer.cmd_sn == depth


async def test_an_abort_spares_other_luns_and_later_commands(live):
    peer = await (await live.log_in()).ready(lun=1)
    _, missing = peer.scsi(bytes(6))
    elsewhere, early = write(peer, b"e", lun=1)
    _, abort = peer.management(TaskManagement.ABORT_TASK_SET)
    later, behind = write(peer, b"l")
    await peer.send(early, abort, behind, missing)
    assert [(await peer.finish(tag)).status for tag in (elsewhere, later)] == [0, 0]


async def test_query_task_finds_a_command_that_waits_for_its_cmd_sn(live):
    peer = await live.log_in(keys={"iSCSIProtocolLevel": "2"})
    _, missing = peer.scsi(bytes(6))
    tag, early = write(peer, b"e")
    await peer.send(early)
    assert await peer.manage(TaskManagement.QUERY_TASK, tag=tag) == SUCCEEDED
    await peer.send(missing)
    assert (await peer.finish(tag)).status == 0


async def test_a_failed_write_whose_data_never_arrives_can_be_aborted(live):
    """Its response waits for the unsolicited data, and meanwhile it occupies the window."""
    peer = await live.log_in(keys={"InitialR2T": "No"})
    depth = peer.max_cmd_sn - peer.cmd_sn
    tag, pdu = peer.scsi(write_16(1 << 40, 1), data=bytes(BLOCK))
    await peer.send(bytes([pdu[0], pdu[1] & ~FINAL]) + pdu[2:])
    assert await peer.manage(TaskManagement.ABORT_TASK, tag=tag) == COMPLETE
    assert peer.max_cmd_sn - peer.cmd_sn == depth


async def test_the_tag_of_a_command_that_waits_for_memory_is_in_use(live, monkeypatch):
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 4096)
    live.exhaust_memory()
    peer = await live.log_in()
    store = live.hold()
    _, running = peer.scsi(read_16(0, 128), read_bytes=65536)
    tag, waiting = peer.scsi(read_16(0, 128), read_bytes=65536)
    _, duplicate = peer.scsi(read_16(0, 1), read_bytes=BLOCK)
    await peer.send(running, waiting, duplicate[:16] + tag.to_bytes(4) + duplicate[20:])
    try:
        reject, _ = await peer.receive()
    finally:
        store.gate.set()
    assert isinstance(reject, Reject)
    assert reject.reason == RejectReason.TASK_IN_PROGRESS


# Connection reinstatement (RFC 7143 section 6.3.4)


@pytest.mark.parametrize("repeated", [{}, {"FirstBurstLength": "512", "ImmediateData": "No"}])
async def test_a_new_connection_keeps_the_keys_of_the_session(live, repeated, monkeypatch):
    old = await live.log_in(keys={"FirstBurstLength": "262144", "MaxBurstLength": "262144"})
    monkeypatch.setattr("tests.support.protocol.peer.PREFERRED_KEYS", {})
    new = await live.connect()
    response, text = await new.login_exchange(tsih=old.tsih, keys=repeated)
    assert response.status == 0
    assert {dict(decode_pairs(text))[key] for key in repeated} <= {"Irrelevant"}
    data = b"n" * 128 * 1024
    assert (await new.command(write_16(0, 256), data=data, immediate_bytes=len(data))).status == 0


@pytest.mark.parametrize("waits_for", ["data", "CmdSN", "disk"])
async def test_terminated_commands_raise_a_unit_attention_on_their_lun(live, waits_for):
    old = await (await live.log_in()).ready(lun=1)
    store = live.hold()
    if waits_for == "CmdSN":
        old.cmd_sn += 1
    immediate_bytes = 0 if waits_for == "data" else BLOCK
    _, pdu = old.scsi(
        write_16(0, 1), data=bytes(BLOCK), immediate_bytes=immediate_bytes, serve=False
    )
    tag, ping = old.nop_out()
    await old.send(pdu, ping)
    await old.finish(tag)
    new = await (await live.connect()).log_in(tsih=old.tsih)
    store.gate.set()
    assert (await new.command(bytes(6), lun=1)).status == 0
    done = await new.command(bytes(6))
    assert (done.status, done.asc) == (2, (0x47, 0x7F))
    assert (await new.command(bytes(6))).status == 0
