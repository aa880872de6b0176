"""The `trace` request: what it shows, what it leaves out, and that hosts never wait for it."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.admin.control import streams
from pyiscsi_target.admin.monitoring import traces
from pyiscsi_target.admin.monitoring.decoding import describe_record
from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.client.cdbs import inquiry, read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.iscsi.pdu import LoginRequest
from pyiscsi_target.server.tracing.records import CommandRecord, Source
from tests.support.protocol.pdus import frame
from tests.support.protocol.reserving import PREEMPT_AND_ABORT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.servers.tracing import tracing

NODE_1, NODE_2 = "iqn.2026-11.example.test:node1", "iqn.2026-11.example.test:node2"
DISKS = {name: {"path": "ram:", "size": "1 MiB", "odx": True} for name in ("data", "logs")}
BLOCK = b"contents" * 64


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        yield live


def outline(records):
    return [(record["request"], record["result"]) for record in records]


async def write(peer, **more):
    return await peer.command(write_16(0, 1), data=BLOCK, immediate_bytes=len(BLOCK), **more)


@pytest.mark.slow
async def test_failover_shows_the_register_the_preempt_and_the_conflict(live):
    one, two = await live.log_in(initiator=NODE_1), await live.log_in(initiator=NODE_2)
    async with tracing(live) as trace:
        await reserve_out(one, REGISTER, 0, 0xA)
        await reserve_out(one, RESERVE, 0xA)
        await reserve_out(two, REGISTER, 0, 0xB)
        await write(one)
        await reserve_out(two, PREEMPT_AND_ABORT, 0xB, 0xA)
        await write(one)
        await write(one)
        conflict = await trace.read_until(result="RESERVATION CONFLICT")

    assert outline(trace.records) == [
        ("PERSISTENT RESERVE OUT, REGISTER", "GOOD"),
        ("PERSISTENT RESERVE OUT, RESERVE", "GOOD"),
        ("PERSISTENT RESERVE OUT, REGISTER", "GOOD"),
        ("PERSISTENT RESERVE OUT, PREEMPT AND ABORT", "GOOD"),
        ("WRITE(16)", "CHECK CONDITION"),
        ("WRITE(16)", "RESERVATION CONFLICT"),
    ]
    preempt, attention = trace.records[3:5]
    assert preempt["initiator"] == NODE_2
    assert (preempt["details"]["key"], preempt["details"]["service_action_key"]) == ("0xb", "0xa")
    assert "REGISTRATIONS PREEMPTED" in attention["sense"]
    assert (conflict["initiator"], conflict["disk"]) == (NODE_1, "data")
    assert all(record["latency_s"] is not None for record in trace.records)


async def test_reservation_keys_are_shown_if_they_follow_an_r2t(live):
    peer = await live.log_in()
    async with tracing(live) as trace:
        parameters = bytes(8) + (0xC).to_bytes(8) + bytes(8)
        await peer.command(bytes.fromhex("5f000000000000001800"), data=parameters)
        assert (await trace.read_until(kind="command"))["details"]["service_action_key"] == "0xc"


async def test_sessions_and_task_management_are_shown(live):
    async with tracing(live) as trace:
        finder = await live.log_in(None)
        await finder.discover()
        await finder.log_out()
        with pytest.raises(LoginRefused):
            await live.log_in(f"{TARGET}-typo")
        peer, store = await live.log_in(), live.hold("data")
        tag, read = peer.scsi(read_16(0, 1), read_bytes=512)
        await peer.send(read)
        await store.begun.get()
        await peer.manage(TaskManagement.ABORT_TASK, tag=tag)
        await peer.manage(TaskManagement.TASK_REASSIGN)  # which the engine rejects
        store.gate.set()
        peer.close()
        await trace.read_until(kind="disconnect")

    records = [record for record in trace.records if record["request"] != "TEST UNIT READY"]
    assert outline(records) == [
        ("LOGIN", "SUCCESS"),
        ("TEXT", "TEXT RESPONSE"),
        ("LOGOUT, CLOSE SESSION", "CLOSED"),
        ("LOGIN", "NOT FOUND"),
        ("LOGIN", "SUCCESS"),
        ("READ(16)", "NO RESPONSE"),
        ("ABORT TASK", "FUNCTION COMPLETE"),
        ("TASK REASSIGN", "ALLEGIANCE REASSIGNMENT NOT SUPPORTED"),
        ("DISCONNECT", None),
    ]
    assert records[1]["details"] == {"targets": 1}
    assert records[6]["details"]["referenced_tag"] == records[5]["tag"] == tag


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ({"initiators": [NODE_2]}, "not allowed on any target"),
        ({"initiators": [{"name": NODE_1, "address": "192.0.2.1"}]}, "from other addresses"),
        ({"initiators": [NODE_1], "enabled": False}, "disabled"),
    ],
)
async def test_empty_discovery_has_the_same_reason_as_in_the_log(tmp_path, target, reason):
    config = config_of(tmp_path, targets={TARGET: target})
    async with serving(config, tmp_path) as live, tracing(live) as trace:
        finder = await live.log_in(None, initiator=NODE_1)
        await finder.discover()
        details = (await trace.read_until(kind="text"))["details"]
        [denied] = live.app.running.denied_logins
    assert details == {"targets": 0, "reason": denied.reason}
    assert reason in denied.reason


@pytest.mark.parametrize(
    ("wanted", "address", "is_selected"),
    [
        ("192.0.2.11", "192.0.2.11:49152", True),
        ("192.0.2.1", "192.0.2.11:49152", False),
        ("192.0.2.0/24", "[::ffff:192.0.2.11]:49152", True),
        ("2001:db8::/32", "[2001:db8::1]:49152", True),
        ("fe80::1", "[fe80::1%eth0]:49152", True),
        ("2001:db8::/32", "192.0.2.11:49152", False),
        ("iqn.2026-11.*", "192.0.2.11:49152", True),
        ("node?", "192.0.2.11:49152", True),
        ("sql*", "192.0.2.11:49152", False),
    ],
)
def test_initiator_is_selected_by_address_or_pattern(wanted, address, is_selected):
    assert traces.matches(wanted, Source(address, NODE_1)) == is_selected


async def test_each_trace_has_its_own_filters(live):
    async with (
        tracing(live, all=True) as everything,
        tracing(live, initiators=["node2"]) as of_node_2,
        tracing(live, disks=["logs"]) as of_logs,
    ):
        for name in (NODE_1, NODE_2):
            peer = await live.log_in(initiator=name)
            await write(peer)
            await peer.command(read_16(0, 1), read_bytes=512)
            await peer.command(inquiry(36), read_bytes=36, lun=1)
            peer.close()
            await everything.read_until(kind="disconnect")
        for trace in (of_node_2, of_logs):
            await trace.read_until(kind="disconnect", initiator=NODE_2)

    assert outline(everything.records).count(("WRITE(16)", "GOOD")) == 2
    assert outline(everything.records).count(("READ(16)", "GOOD")) == 2
    assert {record["initiator"] for record in of_node_2.records} == {NODE_2}
    assert ("WRITE(16)", "GOOD") not in outline(of_node_2.records)
    assert [one["request"] for one in of_logs.records] == ["LOGIN", "INQUIRY", "DISCONNECT"] * 2


async def test_trace_has_no_disk_data_chap_values_or_tokens(tmp_path):
    user, secret = "the-chap-user", "the-chap-secret-1"
    (tmp_path / "secret").write_text(secret)
    (tmp_path / "secret").chmod(0o600)
    targets = {TARGET: {"chap": {"user": user, "secret_file": "secret"}}}
    config = config_of(tmp_path, disks=DISKS, targets=targets)
    async with serving(config, tmp_path) as live, tracing(live, all=True) as trace:
        portal = Portal(*live.address())
        with pytest.raises(LoginRefused):
            await Session.connect(
                portal, TARGET, Initiator(NODE_1, credentials=Credentials(user, b"a-wrong-secret"))
            )
        malformed = await live.connect()
        await malformed.send(frame(LoginRequest(), f"CHAP_N {user}\0".encode()))
        await malformed.wait_closed()
        initiator = Initiator(NODE_1, credentials=Credentials(user, secret.encode()))
        async with Session.connect(portal, TARGET, initiator) as session:
            await session.ready(0)
            await session.write(0, 0, BLOCK)
            await session.read(0, 0, 1)
            token = await populate_token(session)
        await trace.read_until(kind="logout")
        shown = json.dumps([trace.records, live.app.status.report()["failed_commands"]])

    assert ("RECEIVE ROD TOKEN INFORMATION", "GOOD") in outline(trace.records)
    for private in (user, secret, "contents", b"contents".hex(), token[8:16].hex()):
        assert private not in shown


async def populate_token(session):
    ranges = bytes.fromhex("001e 0000 00000000 00000000 0000 0010") + bytes(11) + b"\1" + bytes(4)
    populate = bytes.fromhex("8310 00000000 00000001 00000020 0000")
    await session.good("POPULATE TOKEN", 0, populate, data_out=ranges)
    receive = bytes.fromhex("8407 00000001 00000000 00000400 0000")
    return (await session.good("RECEIVE", 0, receive, read_length=1024))[-512:]


@pytest.mark.slow
async def test_stalled_client_loses_reads_first_and_is_told_how_many(live, monkeypatch):
    monkeypatch.setattr(streams, "SEND_BUFFER_BYTES", 1)
    monkeypatch.setattr(traces, "ROUTINE_QUEUE_LENGTH", 10)
    peer, reads = await live.log_in(), 1000
    async with tracing(live, all=True) as trace:
        for _ in range(reads):
            assert (await peer.command(read_16(0, 1), read_bytes=512)).status == 0
        await reserve_out(peer, REGISTER, 0, 0xA)
        await trace.read_until(request="PERSISTENT RESERVE OUT, REGISTER")

    dropped = sum(record["count"] for record in trace.records if record["kind"] == "dropped")
    shown = sum(record.get("request") == "READ(16)" for record in trace.records)
    assert dropped > 0
    assert dropped + shown == reads


@pytest.mark.slow
async def test_stalled_client_does_not_keep_the_server_from_stopping(live, monkeypatch):
    monkeypatch.setattr(streams, "SEND_BUFFER_BYTES", 1)
    monkeypatch.setattr(streams, "RESPONSE_TIMEOUT_S", 3600)
    peer = await live.log_in()
    async with tracing(live, all=True), tracing(live) as reading:
        for _ in range(1000):
            await peer.command(read_16(0, 1), read_bytes=512)
        peer.close()
        await live.drain()
        await reading.read_until(kind="disconnect")
    assert not live.events("waiting_for_control_request")


@pytest.mark.slow
async def test_tracing_ends_with_its_client_and_frees_its_place(live):
    await live.log_in()
    [connection] = live.app.connections.open
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(traces.TRACES_MAX):
            await stack.enter_async_context(tracing(live))
        with pytest.raises(AssertionError, match="already running"):
            await stack.enter_async_context(tracing(live))
        assert connection._engine._writer.is_traced
    await live.until(lambda: not live.app._control._subscriptions)
    assert not connection._engine._writer.is_traced
    async with tracing(live):
        assert connection._engine._writer.is_traced


@given(
    cdb=st.binary(min_size=16, max_size=40),
    lun=st.integers(0, (1 << 64) - 1),
    parameters=st.binary(max_size=24),
    status=st.none() | st.integers(0, 255),
    sense=st.binary(max_size=32),
)
def test_any_command_can_be_decoded(cdb, lun, parameters, status, sense):
    source = Source("192.0.2.1:1")
    record = CommandRecord(source, 0, None, 1, lun, None, cdb, 0, parameters, status, sense, 0)
    assert cdb.hex().startswith(describe_record(record)["cdb"])


@pytest.mark.parametrize("options", [{"latency": "1ms"}, {"error": "busy"}])
async def test_command_that_a_fault_has_affected_is_marked(live, options):
    node = await live.log_in()
    await write(node)
    async with tracing(live, all=True) as trace:
        live.app.faults.add({**options, "every": 2})
        for _ in range(3):
            await write(node)
        await node.command(inquiry(255), read_bytes=255)
        await trace.read_until(request="INQUIRY")
    marks = [record["details"].get("injected_fault") for record in trace.records]
    assert marks == [None, True, None, None]
    (session,) = live.app.connections.sessions.by_tsih.values()
    assert not session.nexus.faulted_tags
