"""Sessions with a running server: common commands, logout and errors."""

import asyncio

import pytest

from pyiscsi_target.client import (
    AsyncEvent,
    BadAnswer,
    CommandFailed,
    ConnectionLost,
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    ReservationType,
    Result,
    Session,
    Status,
    cdbs,
)
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

BLOCK = 512
POWER_ON = (0x29, 0x00)


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as running:
        yield running


def portal_of(live):
    return Portal(*live.address())


class TestCommands:
    async def test_session_reads_the_identity_and_size_of_a_disk(self, live):
        async with Session.connect(portal_of(live), TARGET) as session:
            assert await session.ready(0) == [POWER_ON]
            assert await session.ready(0) == []
            assert await session.report_luns() == [0]
            assert (await session.inquiry(0))[8:16] == b"PYISCSI "
            pages = await session.vital_product_data(0, 0x00)
            assert 0x83 in pages[4:]
            capacity = await session.capacity(0)
            assert (capacity.block_size, capacity.size_bytes) == (BLOCK, 64 * MIB)

    @pytest.mark.slow(after=1)
    @pytest.mark.parametrize("blocks", [1, 8, 1024, 8192])
    async def test_written_data_is_read_back(self, live, blocks):
        data = bytes(range(256)) * (blocks * BLOCK // 256)
        async with Session.connect(portal_of(live), TARGET) as session:
            await session.ready(0)
            await session.write(0, 77, data, fua=True)
            await session.flush(0)
            assert await session.read(0, 77, blocks) == data

    @pytest.mark.slow
    async def test_concurrent_commands_get_their_own_results(self, live):
        async with Session.connect(portal_of(live), TARGET) as session:
            await session.ready(0)
            writes = (session.write(0, n, bytes([n % 256]) * BLOCK) for n in range(1000))
            await asyncio.gather(*writes)
            reads = await asyncio.gather(*(session.read(0, n, 1) for n in range(1000)))
            assert [data[0] for data in reads] == [n % 256 for n in range(1000)]


class TestReconnect:
    @pytest.mark.parametrize("drop", [True, False])
    async def test_a_registration_outlives_the_connection(self, live, drop):
        session = await Session.connect(portal_of(live), TARGET)
        await session.ready(0)
        await Reservations(session, 0).register(0xABC)
        await Reservations(session, 0).reserve(0xABC, ReservationType.WRITE_EXCLUSIVE)
        if drop:
            session.drop()
            assert session.closed
            with pytest.raises(ConnectionLost, match="dropped by the initiator"):
                await session.read(0, 0, 1)
        first_tsih = session.tsih
        await session.reconnect()
        assert session.tsih != first_tsih
        await session.ready(0)
        await session.write(0, 0, bytes(BLOCK))
        _, (registration,) = await Reservations(session, 0).read_full_status()
        assert registration.initiator_port == session.initiator.port_name
        assert (registration.key, registration.is_holder) == (0xABC, True)
        await session.logout()

    async def test_another_isid_is_another_nexus(self, live):
        async with (
            Session.connect(portal_of(live), TARGET) as holder,
            Session.connect(portal_of(live), TARGET) as other,
        ):
            await holder.ready(0)
            await other.ready(0)
            await Reservations(holder, 0).register(1)
            await Reservations(holder, 0).reserve(1, ReservationType.WRITE_EXCLUSIVE)
            with pytest.raises(CommandFailed) as raised:
                await other.write(0, 0, bytes(BLOCK))
            assert raised.value.result.status == Status.RESERVATION_CONFLICT
            assert str(raised.value) == "WRITE(16) to LUN 0: RESERVATION CONFLICT"


@pytest.mark.slow
async def test_rejected_login_reports_its_status(live):
    with pytest.raises(LoginRefused, match="not found") as raised:
        await Session.connect(portal_of(live), "iqn.2026-11.example.test:nothing")
    assert raised.value.status == 0x0203


@pytest.mark.slow
async def test_closed_port_raises_connection_lost(live):
    portal = portal_of(live)
    await live.drain()
    with pytest.raises(ConnectionLost, match=f"{portal}: no connection"):
        await Session.connect(portal, TARGET, Initiator())


@pytest.mark.slow
async def test_unconnected_session_fails_until_it_connects(live):
    session = Session(portal_of(live), TARGET, Initiator())
    assert session.closed
    session.drop()
    await session.close()
    await session.wait_closed()
    with pytest.raises(ConnectionLost, match="not connected yet"):
        await session.ping()
    await session.reconnect()
    await session.ping()
    await session.logout()
    assert session.closed


@pytest.mark.slow
async def test_an_exception_in_the_block_logs_out(live):
    with pytest.raises(ZeroDivisionError):
        async with Session.connect(portal_of(live), TARGET):
            raise ZeroDivisionError
    await live.until(lambda: bool(live.events("logout")))


@pytest.mark.slow
async def test_unmapped_lun_fails_the_command(live):
    async with Session.connect(portal_of(live), TARGET) as session:
        with pytest.raises(CommandFailed, match="LOGICAL UNIT NOT SUPPORTED"):
            await session.ready(7)


async def test_invalid_arguments_raise_and_leave_the_session_usable(live):
    async with Session.connect(portal_of(live), TARGET) as session:
        await session.ready(0)
        with pytest.raises(ValueError, match="not a multiple of the block size"):
            await session.write(0, 0, bytes(BLOCK + 1))
        with pytest.raises(ValueError, match="cannot have both"):
            await session.execute(0, bytes(6), data_out=b"x", read_length=1)
        with pytest.raises(ValueError, match="not a valid LUN"):
            session.submit(-1, bytes(6))
        assert (await session.execute(0, bytes(6))).good


@pytest.mark.slow
async def test_execute_returns_the_residual_and_sense_data(live):
    async with Session.connect(portal_of(live), TARGET) as session:
        await session.ready(0)
        result = await session.execute(0, cdbs.inquiry(255), read_length=1000)
        assert result.good
        assert result.residual_bytes == len(result.data) - 1000
        result = await session.execute(0, b"\xff" + bytes(15))
        assert result.status == Status.CHECK_CONDITION
        assert result.sense is not None
        assert result.sense.code == (0x20, 0x00)


@pytest.mark.slow
async def test_unit_attention_is_raised_to_the_caller(live):
    async with Session.connect(portal_of(live), TARGET) as session:
        with pytest.raises(CommandFailed) as raised:
            await session.capacity(0)
        sense = raised.value.result.sense
        assert sense is not None
        assert sense.is_unit_attention


@pytest.mark.slow
async def test_session_reconnects_after_a_drop_during_writes(live):
    """`serving` checks on exit that the server has released the sessions."""
    store = live.hold()
    session = await Session.connect(portal_of(live), TARGET)
    await session.ready(0)
    data = bytes(4 * MIB)  # more than unsolicited data
    writes = [asyncio.create_task(session.write(0, 0, data)) for _ in range(4)]
    await store.begun.get()
    session.drop()
    for end in await asyncio.gather(*writes, return_exceptions=True):
        assert isinstance(end, ConnectionLost)
    await live.until(lambda: bool(live.events("connection_lost")))
    store.gate.set()
    await session.reconnect()
    await session.ready(0)
    await session.write(0, 0, b"y" * BLOCK)
    assert await session.read(0, 0, 1) == b"y" * BLOCK
    await session.logout()


@pytest.mark.slow
async def test_reconnect_fails_pending_commands(live):
    store = live.hold()
    session = await Session.connect(portal_of(live), TARGET)
    await session.ready(0)
    await session.capacity(0)
    write = asyncio.create_task(session.write(0, 0, bytes(BLOCK)))
    await store.begun.get()
    again = asyncio.create_task(session.reconnect())
    with pytest.raises(ConnectionLost):
        await write
    store.gate.set()
    await again
    await session.ready(0)
    await session.logout()


@pytest.mark.slow
async def test_stopping_server_requests_a_logout(live):
    session = await Session.connect(portal_of(live), TARGET)
    requested = asyncio.Event()
    session.on_message = lambda message: requested.set()
    drain = asyncio.create_task(live.drain())
    await requested.wait()
    assert session.messages[-1].event == AsyncEvent.LOGOUT_REQUESTED
    await session.logout()
    await drain


@pytest.mark.slow
async def test_two_sessions_share_a_disk_and_close_independently(live):
    async with (
        Session.connect(portal_of(live), TARGET) as first,
        Session.connect(portal_of(live), TARGET) as second,
    ):
        await first.ready(0)
        await second.ready(0)
        await first.write(0, 5, b"1" * BLOCK)
        assert await second.read(0, 5, 1) == b"1" * BLOCK
        assert first.tsih != second.tsih
        first.drop()
        await second.ping()
        assert not second.closed


# Malformed and long responses


class FixedResponseSession(Session):
    """A session that returns the same data, truncated to the requested length."""

    def __init__(self, data):
        super().__init__(Portal("127.0.0.1"), TARGET, Initiator())
        self.data = data
        self.requested: list[int] = []

    async def execute(self, lun, cdb, **options):
        self.requested.append(options["read_length"])
        return Result(0, self.data[: options["read_length"]])


async def test_long_page_is_read_again_with_a_larger_buffer():
    page = b"\0\x83\x20\x00" + bytes(0x2000)
    session = FixedResponseSession(page + b"more")
    assert await session.vital_product_data(0, 0x83) == page
    assert session.requested == [4096, 0x2004]


async def test_page_longer_than_the_maximum_allocation_raises_bad_answer():
    session = FixedResponseSession(b"\0\x83\xff\xff" + bytes(70000))
    with pytest.raises(BadAnswer, match="65535 of 65539 bytes"):
        await session.vital_product_data(0, 0x83)


async def test_truncated_lun_list_raises_bad_answer():
    with pytest.raises(BadAnswer, match="16 of 4294967303 bytes"):
        await FixedResponseSession(b"\xff" * 16).report_luns()


async def test_short_read_raises_bad_answer():
    session = FixedResponseSession(bytes(100))
    session._block_sizes[0] = BLOCK
    with pytest.raises(BadAnswer, match="100 bytes instead of 512"):
        await session.read(0, 0, 1)


async def test_ready_gives_up_on_endless_unit_attentions():
    class AlwaysUnitAttention(FixedResponseSession):
        async def execute(self, lun, cdb, **options):
            return Result(2, raw_sense=bytes.fromhex("700006") + bytes(15))

    with pytest.raises(CommandFailed, match="UNIT ATTENTION"):
        await AlwaysUnitAttention(b"").ready(0)
