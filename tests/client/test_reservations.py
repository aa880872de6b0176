"""Every persistent reservation request, with a running server and byte by byte."""

import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.client import (
    BadAnswer,
    CommandFailed,
    HeldReservation,
    Initiator,
    Portal,
    Reservations,
    ReservationType,
    Session,
    Status,
    reservations,
)
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

A, B = 0xA11CE, 0xB0B
WE, WE_RO = ReservationType.WRITE_EXCLUSIVE, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
Nodes = tuple[Reservations, Reservations]


@pytest.fixture
async def nodes(tmp_path):
    """Two nodes with the same disk, after their first unit attentions."""
    config = config_of(tmp_path)
    async with serving(config, tmp_path) as live:
        portal = Portal(*live.address())
        async with (
            Session.connect(portal, TARGET, Initiator(isid=b"\x80\0\0\0\0\1")) as first,
            Session.connect(portal, TARGET, Initiator(isid=b"\x80\0\0\0\0\2")) as second,
        ):
            await first.ready(0)
            await second.ready(0)
            yield Reservations(first, 0), Reservations(second, 0)


async def test_register_reserve_and_release_are_visible_to_both_nodes(nodes):
    first, second = nodes
    assert await first.read_keys() == (0, [])
    assert await first.read_reservation() is None
    await first.register(1)
    await first.register(A, existing=1, aptpl=True)
    await second.register_and_ignore(B)
    assert await second.read_keys() == (3, [A, B])
    await first.reserve(A, WE_RO)
    assert await second.read_reservation() == HeldReservation(3, A, WE_RO)
    await first.release(A, WE_RO)
    assert await first.read_reservation() is None
    await first.register(0, existing=A)
    assert await second.session.ready(0) == [(0x2A, 0x04)]
    await second.register_and_ignore(0)
    assert await first.read_keys() == (5, [])


async def test_a_wrong_key_is_a_conflict(nodes):
    first, _ = nodes
    await first.register(A)
    with pytest.raises(CommandFailed, match="PERSISTENT RESERVE OUT, RESERVE to LUN 0") as raised:
        await first.reserve(B, WE)
    assert raised.value.result.status == Status.RESERVATION_CONFLICT


async def test_capabilities_of_the_server_are_decoded(nodes):
    capabilities = await nodes[0].report_capabilities()
    assert capabilities.types == frozenset(ReservationType)
    assert capabilities.persist_through_power_loss
    assert not capabilities.persist_through_power_loss_activated
    assert capabilities.compatible_reservation_handling
    assert capabilities.specify_initiator_ports
    assert capabilities.all_target_ports
    assert capabilities.replace_lost_reservation
    await nodes[0].register(A, aptpl=True)
    assert (await nodes[0].report_capabilities()).persist_through_power_loss_activated


# Responses of other targets, including malformed ones


class FixedResponseSession:
    """A fake session that returns the same data, truncated to the requested length."""

    def __init__(self, data):
        self.data = data
        self.requested: list[int] = []

    async def good(self, *_, read_length=0, **__):
        self.requested.append(read_length)
        return self.data[:read_length]

    good_whole: Any = Session.good_whole


def reservations_returning(data):
    session: Any = FixedResponseSession(data)
    return Reservations(session, 0)


async def test_long_key_list_is_read_again_with_a_larger_buffer():
    keys = list(range(1, 3001))
    node = reservations_returning(struct.pack(f">II{len(keys)}Q", 7, 8 * len(keys), *keys))
    assert await node.read_keys() == (7, keys)
    session: Any = node.session
    assert session.requested == [4096, 8 + 24000]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(7),
        struct.pack(">IIQ", 0, 16, 1),  # a length beyond the data
        struct.pack(">II7s", 0, 7, bytes(7)),  # neither a whole key nor a whole descriptor
        struct.pack(">IIQ5xB2x", 0, 16, 1, 0x25)[:-1],
        struct.pack(">IIQ5xB2x", 0, 15, 1, 0x25),
    ],
)
async def test_malformed_data_raises_bad_answer(data):
    node = reservations_returning(data)
    for read in (node.read_keys, node.read_reservation, node.read_full_status):
        with pytest.raises(BadAnswer):
            await read()


async def test_unknown_scope_raises_bad_answer():
    node = reservations_returning(struct.pack(">IIQ5xB2x", 0, 16, 1, 0x25))
    with pytest.raises(BadAnswer, match="scope 2h"):
        await node.read_reservation()


async def test_types_are_unknown_without_a_valid_type_mask():
    capabilities = await reservations_returning(
        struct.pack(">HBBH2x", 8, 0x80, 0x30, 0xEA01)
    ).report_capabilities()
    assert capabilities.types is None
    assert capabilities.replace_lost_reservation
    assert capabilities.allow_commands == 3
    with pytest.raises(BadAnswer):
        await reservations_returning(bytes(5)).report_capabilities()


async def test_transport_id_of_another_protocol_is_kept_as_bytes():
    fibre_channel = bytes(8) + bytes(range(8)) + bytes(8)
    body = struct.pack(">Q4xBB4xHI", 5, 0x03, 0x16, 2, 24) + fibre_channel
    node = reservations_returning(struct.pack(">II", 1, len(body)) + body)
    _, (entry,) = await node.read_full_status()
    assert entry.initiator_port is None
    assert entry.transport_id == fibre_channel
    assert (entry.all_target_ports, entry.scope, entry.type) == (True, 1, 6)


@given(st.binary(max_size=80))
def test_random_full_status_raises_only_bad_answer(body):
    try:
        found = reservations._registrations(body)
    except BadAnswer:
        return
    assert sum(24 + len(entry.transport_id) for entry in found) == len(body)
    assert all(entry.initiator_port != "" for entry in found)


async def test_replace_lost_fails_if_nothing_was_lost(nodes):
    with pytest.raises(CommandFailed) as raised:
        await nodes[0].replace_lost(A, WE)
    assert raised.value.result.status == Status.CHECK_CONDITION


@pytest.mark.parametrize(
    ("call", "parameters"),
    [
        ({"key": 1}, "0000000000000000 0000000000000001 00000000 00 000000"),
        (
            {"key": 0, "existing": 2, "aptpl": True, "all_target_ports": True},
            "0000000000000002 0000000000000000 00000000 05 000000",
        ),
        (
            {"key": 1, "transport_ids": [b"abcd"]},
            "0000000000000000 0000000000000001 00000000 08 000000 00000004 61626364",
        ),
    ],
)
async def test_register_builds_the_expected_parameter_list(call, parameters):
    sent: list[bytes] = []

    class Recording:
        async def good(self, *_, data_out, **__):
            sent.append(data_out)
            return b""

    session: Any = Recording()
    await Reservations(session, 0).register(**call)
    assert sent == [bytes.fromhex(parameters)]
