"""A connection after login: closing, pending requests, the command window and limits."""

import asyncio
import gc

import pytest

from pyiscsi_target.client import (
    AsyncEvent,
    AsyncMessageReceived,
    ClientError,
    ConnectionLost,
    ProtocolViolated,
    RequestRejected,
    Session,
    TaskManagement,
    TimedOut,
)
from pyiscsi_target.iscsi.constants import BHS_LENGTH
from pyiscsi_target.iscsi.pdu import (
    AsyncMessage,
    LogoutRequest,
    LogoutResponse,
    Reject,
    ScsiCommand,
    ScsiResponse,
)
from tests.support.protocol.engine import BLOCK_LENGTH, TEST_UNIT_READY, Policy, write_10
from tests.support.protocol.fake_target import all_held, connect, fake_target, holding
from tests.support.protocol.pdus import frame


@pytest.fixture
async def fake():
    async with fake_target() as running:
        yield running


class TestConnectionLoss:
    async def start_requests(self, fake, session, error):
        """Start `expect_all_to_fail`, and wait until the silent target has the commands."""
        fake.silent = True
        ends = asyncio.create_task(self.expect_all_to_fail(session, error))
        await fake.until(lambda: fake.swallowed_bytes >= 5 * BHS_LENGTH)
        return ends

    async def expect_all_to_fail(self, session, error):
        """Check that every request fails with `error`, and return the reason."""
        waiting = [
            session.submit(0, TEST_UNIT_READY).result(),
            *(session.execute(0, TEST_UNIT_READY) for _ in range(5)),
            session.ping(),
            session.task_management(TaskManagement.QUERY_TASK_SET),
        ]
        ends = await asyncio.gather(*waiting, return_exceptions=True)
        reasons = {end.reason for end in ends if type(end) is error}
        assert len(reasons) == 1, ends
        assert all(type(end) is error and end.portal == session.portal for end in ends)
        assert len({id(end) for end in ends}) == len(ends), "each has its own traceback"
        assert session.closed
        return reasons.pop()

    async def test_close_by_the_target_fails_all_requests(self, fake):
        session = await connect(fake, queue_depth=2)
        ends = await self.start_requests(fake, session, ConnectionLost)
        fake.transports[-1].close()
        assert await ends == "the target closed the connection"
        with pytest.raises(ConnectionLost, match=f"{fake.portal}: the target closed"):
            await session.ping()

    async def test_protocol_violation_fails_all_requests(self, fake):
        session = await connect(fake, queue_depth=2)
        ends = await self.start_requests(fake, session, ProtocolViolated)
        fake.send_raw(frame(ScsiResponse(itt=0x7777, stat_sn=99)))
        assert (await ends).startswith("protocol error: ")
        await fake.until(lambda: bool(fake.losses))

    async def test_drop_resets_the_connection_and_fails_all_requests(self, fake):
        session = await connect(fake, queue_depth=2)
        ends = await self.start_requests(fake, session, ConnectionLost)
        session.drop()
        assert session.closed
        assert await ends == "dropped by the initiator"
        await fake.until(lambda: bool(fake.losses))
        assert isinstance(fake.losses[0], ConnectionResetError), "a RST, no FIN"

    async def test_dropping_a_closed_session_does_nothing(self, fake):
        session = await connect(fake)
        fake.transports[-1].close()
        await session.wait_closed()
        session.drop()
        assert session.closed

    async def test_announced_drop_is_given_as_the_reason(self, fake):
        session = await connect(fake)
        fake.targets[-1].connection.announce_drop()
        fake.flush()
        fake.transports[-1].close()
        await session.wait_closed()
        with pytest.raises(ConnectionLost, match="after announcing it"):
            await session.ping()
        assert session.messages[-1].event in (
            AsyncEvent.CONNECTION_DROPPED,
            AsyncEvent.SESSION_DROPPED,
        )

    async def test_lost_command_that_is_never_awaited_logs_no_warning(self, fake, caplog):
        session = await holding(fake)
        session.submit(0, TEST_UNIT_READY)
        await all_held(fake, 1)
        session.drop()
        await session.wait_closed()
        gc.collect()  # asyncio reports an unretrieved exception when its future is freed
        assert [record for record in caplog.records if record.name == "asyncio"] == []


class TestMessages:
    async def test_a_logout_request_is_a_message(self, fake):
        session = await connect(fake)
        messages_received: asyncio.Queue[AsyncMessageReceived] = asyncio.Queue()
        session.on_message = messages_received.put_nowait
        fake.targets[-1].connection.request_logout(5)
        fake.flush()
        message = await messages_received.get()
        assert (message.event, message.parameters[2]) == (AsyncEvent.LOGOUT_REQUESTED, 5)
        assert list(session.messages) == [message]
        await session.logout()

    async def test_only_the_last_messages_are_kept(self, fake):
        session = await connect(fake)
        stat_sn = session._connected.engine.writer.exp_stat_sn
        event = AsyncEvent.VENDOR_SPECIFIC
        for number in range(100):
            fake.send_raw(
                frame(AsyncMessage(event=event, stat_sn=stat_sn + number, parameter1=number))
            )
        fake.transports[-1].close()
        await session.wait_closed()
        assert [message.parameters[0] for message in session.messages] == list(range(36, 100))

    async def test_ping_from_the_target_gets_a_response(self, fake):
        session = await connect(fake)
        connection = fake.targets[-1].connection
        assert connection.ping()
        fake.flush()
        await fake.until(connection.ping)  # returns False until the first ping has a response
        await session.close()


class TestTimeAndCancellation:
    async def test_timed_out_command_leaves_the_session_usable(self, fake):
        session = await holding(fake)
        with pytest.raises(TimedOut, match=r"no response to a command to LUN 0 within 0\.01 s"):
            await session.execute(0, TEST_UNIT_READY, timeout_s=0.01)
        command = session.submit(0, TEST_UNIT_READY)
        with pytest.raises(TimedOut):
            await command.result(0.01)
        await all_held(fake, 2)
        target = fake.targets[-1]
        fake.send_raw(b"".join(target.answer(held) for held in target.commands[:]))
        assert (await command).good, "the command outlives the timeout"
        target.held = False
        assert (await session.execute(0, TEST_UNIT_READY)).good
        await session.logout()

    @pytest.mark.parametrize(
        "request_of",
        [Session.ping, lambda session: session.task_management(TaskManagement.QUERY_TASK_SET)],
    )
    async def test_timed_out_ping_or_task_management_keeps_the_session_open(self, fake, request_of):
        session = await connect(fake)
        session.timeout_s = 0.01
        fake.silent = True
        with pytest.raises(TimedOut):
            await request_of(session)
        assert not session.closed

    @pytest.mark.parametrize(
        "request_of", [Session.ping, lambda session: session.execute(0, TEST_UNIT_READY)]
    )
    async def test_connection_loss_after_a_timeout_is_not_logged(self, fake, request_of, caplog):
        session = await connect(fake)
        session.timeout_s = 0.01
        fake.silent = True
        with pytest.raises(TimedOut):
            await request_of(session)
        await session.close()
        assert not caplog.records

    async def test_logout_that_times_out_closes_the_connection(self, fake):
        session = await connect(fake)
        session.timeout_s = 0.01
        fake.silent = True
        with pytest.raises(TimedOut, match="no response to Logout"):
            await session.logout()
        assert session.closed
        await fake.until(lambda: bool(fake.losses))

    async def test_close_never_fails(self, fake):
        session = await connect(fake)
        session.timeout_s = 0.01
        fake.silent = True
        await session.close()
        assert session.closed
        await session.close()

    async def test_cancelling_the_caller_does_not_abort_the_command(self, fake):
        session = await holding(fake, queue_depth=1)
        first = asyncio.ensure_future(session.execute(0, TEST_UNIT_READY))
        await all_held(fake, 1)
        second = asyncio.ensure_future(session.execute(0, TEST_UNIT_READY))
        third = asyncio.ensure_future(session.execute(0, TEST_UNIT_READY))
        first.cancel()
        second.cancel()
        for cancelled in (first, second):
            with pytest.raises(asyncio.CancelledError):
                await cancelled
        target = fake.targets[-1]
        assert len(target.commands) == 1, "the slot is in use until the target responds"
        target.held = False
        fake.send_raw(target.answer(target.commands[0]))
        assert (await third).good
        await session.logout()


class TestBounds:
    async def test_the_queue_depth_limits_pending_commands(self, fake):
        session = await holding(fake, queue_depth=3)
        running = asyncio.gather(*(session.execute(0, TEST_UNIT_READY) for _ in range(10)))
        target = fake.targets[-1]
        for _ in range(10):
            await fake.until(lambda: bool(target.commands))
            await session.ping()  # everything before it has arrived
            assert len(target.commands) <= 3
            fake.send_raw(target.answer(target.commands[0]))
        assert all(result.good for result in await running)
        await session.logout()

    async def test_the_command_window_is_respected(self):
        async with fake_target(Policy(queue_depth=2)) as fake:
            session = await holding(fake)
            commands = [session.submit(0, TEST_UNIT_READY) for _ in range(5)]
            await session.ping()
            target = fake.targets[-1]
            assert [held.itt for held in target.commands] == [one.tag for one in commands[:2]]
            target.held = False
            fake.send_raw(b"".join(target.answer(held) for held in target.commands[:]))
            for command in commands:
                assert (await command).good
            await session.logout()

    @pytest.mark.slow
    async def test_stalled_target_causes_no_copies_of_write_data(self, fake):
        session = await connect(fake)
        connection = session._connected
        fake.transports[-1].pause_reading()
        data = bytes(BLOCK_LENGTH * 2048)
        commands = [session.submit(0, write_10(0, 2048), data_out=data) for _ in range(64)]
        assert not connection._may_write
        transport = connection._transport
        assert transport is not None
        assert transport.get_write_buffer_size() < 4 * len(data)
        assert sum(map(len, connection.engine.writer.outgoing)) > 10 * len(data)
        fake.transports[-1].resume_reading()
        for command in commands:
            assert (await command).good
        await session.logout()

    async def test_caller_can_reuse_its_buffer_immediately(self, fake):
        session = await connect(fake)
        # Only data beyond the first burst is still unsent when `submit` returns.
        blocks = session.parameters.first_burst_length // BLOCK_LENGTH + 1
        data = bytearray(b"x" * blocks * BLOCK_LENGTH)
        command = session.submit(0, write_10(0, blocks), data_out=data)
        data[:] = bytes(len(data))
        assert (await command).good
        assert fake.targets[-1].disk.content.count(b"x") == len(data)
        await session.logout()


async def test_failed_logout_raises_and_closes_the_session(fake):
    session = await connect(fake)
    stat_sn = session._connected.engine.writer.exp_stat_sn
    fake.script = lambda data: frame(
        LogoutResponse(itt=LogoutRequest.unpack(data).itt, response=3, stat_sn=stat_sn)
    )
    with pytest.raises(ClientError, match="logout refused, code 3"):
        await session.logout()
    assert session.closed


async def test_rejected_request_raises_and_keeps_the_session_open(fake):
    session = await holding(fake)
    command = session.submit(0, TEST_UNIT_READY)
    await all_held(fake, 1)
    stat_sn = session._connected.engine.writer.exp_stat_sn
    rejected = ScsiCommand(itt=command.tag).pack()
    fake.send_raw(frame(Reject(reason=9, stat_sn=stat_sn, exp_cmd_sn=2, max_cmd_sn=9), rejected))
    with pytest.raises(RequestRejected, match="invalid pdu field") as raised:
        await command
    assert raised.value.reason == 9
    assert not session.closed
    session.drop()
