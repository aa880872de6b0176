"""RFC 7143: sessions with several connections. These tests use only the wire.

LIO in Linux 6.1 passes the tests for joining, ordering, allegiance, a session's logout and
reinstatement, and a lost connection. In the others, it differs from RFC 7143:

- 4.2.3.3: A reset waits for the commands that it has overtaken. LIO responds immediately.
- 4.2.2.3.3: The response to a reset is fenced. LIO does not wait for the other connection.
- 11.5.1: ABORT TASK counts a command that has not arrived as received. LIO responds that the task
  does not exist.
- 11.14.5: The logout of a connection with tasks leaves a unit attention. LIO closes the connection,
  but reports nothing.
- 6.3.4: A connection of a full session can be reinstated. LIO counts both connections, and denies
  the login.
"""

import asyncio

import pytest

from pyiscsi_target.client import LoginRefused
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.iscsi.constants import LoginStatus, TaskManagement
from pyiscsi_target.scsi.task import Status
from tests.support.protocol.multiple_connections import BLOCK, Connections, config_with
from tests.support.servers.live import serving

RESET = TaskManagement.LOGICAL_UNIT_RESET


@pytest.fixture
async def session(tmp_path):
    async with serving(config_with(tmp_path, connections=3), tmp_path) as live:
        with Connections(live.address()) as connections:
            yield connections


async def finish_answering(peer, tag, other):
    """Wait for a response, while another connection answers its pings."""
    answering = asyncio.create_task(other.finish(-1))
    try:
        return await peer.finish(tag)
    finally:
        answering.cancel()
        await asyncio.wait([answering])


async def content(peer, lba):
    await peer.ready()
    return (await peer.run(peer.read(lba))).data[:1]


@pytest.mark.slow
async def test_13_2_connections_join_up_to_the_negotiated_limit(session):
    """RFC 7143 13.2: A session has at most MaxConnections connections."""
    first, *others = await session.open(3)
    assert {other.tsih for other in others} == {first.tsih}
    with pytest.raises(LoginRefused) as refused:
        await session.add(4)
    assert refused.value.status == LoginStatus.TOO_MANY_CONNECTIONS
    assert (await others[-1].run(others[-1].read(0))).status == Status.GOOD


async def test_4_2_2_1_commands_start_in_the_order_of_their_numbers(session):
    """RFC 7143 4.2.2.1: Commands are delivered in CmdSN order, whichever connection has them."""
    first, second = await session.open()
    older, (tag, newer) = first.write(0, b"a"), second.write(0, b"b")
    await second.send(newer)
    await second.round_trip()
    assert tag not in second.finished
    assert (await first.run(older)).status == (await second.finish(tag)).status == Status.GOOD
    assert await content(first, 0) == b"b"


@pytest.mark.slow
async def test_4_2_5_1_data_and_status_use_the_connection_of_their_command(session):
    """RFC 7143 4.2.5.1: R2Ts, data and the status use the connection of their command."""
    first, second = await session.open()
    filler = first.read(1)
    tag, write = second.scsi(write_16(2, 1), data=b"c" * BLOCK)
    await second.send(write)
    await first.run(filler)
    assert (await second.finish(tag)).status == Status.GOOD
    assert not first.r2ts
    assert await content(first, 2) == b"c"


async def test_4_2_3_3_reset_aborts_a_write_that_it_has_overtaken(session):
    """RFC 7143 4.2.3.3: An abort of several tasks waits for all lower CmdSNs, and covers them."""
    first, second = await session.open()
    (write_tag, write), (tag, reset) = second.write(3, b"d"), first.management(RESET)
    await first.send(reset)
    await first.round_trip()
    assert tag not in first.finished
    await second.send(write)
    assert (await finish_answering(first, tag, second)).pdu.response == 0
    assert await content(first, 3) == b"\0"
    await second.round_trip()
    assert write_tag not in second.finished


async def test_4_2_2_3_3_reset_is_inside_a_response_fence(session):
    """RFC 7143 4.2.2.3.3: A fenced response waits until earlier ones are acknowledged on the other
    connections, and later ones wait until it is acknowledged.
    """
    first, second = await session.open()
    first.answers_pings = second.answers_pings = False
    (earlier, read), (tag, reset) = second.read(0), first.management(RESET)
    await second.send(read)
    await second.round_trip()
    await first.send(reset)
    await first.round_trip()
    assert tag not in first.finished
    later, read = second.read(0)
    await second.send(read)
    await second.round_trip()
    assert earlier in second.finished
    await second.answer_ping(second.pings[-1])
    await first.finish(tag)
    await first.round_trip()
    await second.round_trip()
    assert later not in second.finished
    await first.answer_ping(first.pings[-1])
    assert (await second.finish(later)).asc[0] == 0x29


@pytest.mark.slow
async def test_11_5_1_abort_task_fills_the_gap_of_a_command_on_its_way(session):
    """RFC 7143 11.5.1: ABORT TASK for a command that has not arrived counts it as received."""
    first, second = await session.open()
    cmd_sn, (write_tag, write) = first.cmd_sn, second.write(4, b"e")
    tag, abort = first.management(TaskManagement.ABORT_TASK, tag=write_tag)
    abort = abort[:32] + cmd_sn.to_bytes(4, "big") + abort[36:]  # RefCmdSN
    assert (await first.run((tag, abort))).pdu.response == 0
    await second.send(write)
    await second.round_trip()
    assert await content(first, 4) == b"\0"


@pytest.mark.parametrize("by_itself", [True, False])
async def test_11_14_logout_of_one_connection_keeps_the_session(session, by_itself):
    """RFC 7143 11.14.1: A logout closes the connection that it names, on any connection.

    RFC 7143 11.14.5: Its tasks end without a status, and leave a unit attention.
    """
    first, second = await session.open()
    _, write = first.scsi(write_16(5, 1), data=b"f" * BLOCK, serve=False)
    await first.send(write)
    await first.r2t()
    sender = first if by_itself else second
    assert (await sender.run(sender.logout_of(first.cid))).pdu.response == 0
    await first.wait_closed()
    assert (await second.run(second.read(5))).asc == (0x47, 0x7F)
    assert (await second.run(second.read(5))).data == bytes(BLOCK)
    assert (await second.run(second.logout_of(first.cid))).pdu.response == 1


async def test_11_14_logout_of_the_session_closes_all_connections(session):
    """RFC 7143 11.14.1: A logout of the session closes all its connections."""
    first, second = await session.open()
    await second.log_out()
    await first.wait_closed()
    with pytest.raises(LoginRefused) as refused:
        await session.add(3)
    assert refused.value.status == LoginStatus.SESSION_DOES_NOT_EXIST


@pytest.mark.slow
async def test_7_14_a_lost_connection_ends_the_session(session):
    """RFC 7143 7.14: At error recovery level 0, a failed connection may end its session."""
    first, second = await session.open()
    second.reset()
    await first.wait_closed()
    with pytest.raises(LoginRefused) as refused:
        await session.add(2)
    assert refused.value.status == LoginStatus.SESSION_DOES_NOT_EXIST


async def test_6_3_4_reinstatement_replaces_one_connection_of_a_full_session(session):
    """RFC 7143 6.3.4: Reinstatement replaces one connection, and ends only its tasks."""
    first, second, _ = await session.open(3)
    tag, write = first.scsi(write_16(6, 1), data=b"g" * BLOCK, serve=False)
    await first.send(write)
    r2t = await first.r2t()
    new = await session.add(second.cid)
    await second.wait_closed()
    await first.send(first.data_out(r2t, b"g" * BLOCK))
    assert (await first.finish(tag)).status == Status.GOOD
    assert await content(new, 6) == b"g"


async def test_6_3_5_session_reinstatement_closes_all_connections(session):
    """RFC 7143 6.3.5: Session reinstatement discards the commands of all old connections."""
    first, second = await session.open()
    _, (_, write) = first.read(0), second.write(7, b"h")
    await second.send(write)
    await second.round_trip()
    with Connections(session.address) as successor:
        new = await successor.add(1)
        await first.wait_closed()
        await second.wait_closed()
        assert await content(new, 7) == b"\0"
