"""ODX: a token yields the data of the moment when it was made, or fails."""

import asyncio
from dataclasses import replace

import pytest

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.scsi import limits
from pyiscsi_target.scsi.commands import copying
from pyiscsi_target.scsi.commands.token_copy import COMPLETED, DEL_TKN, FAILED, TRUNCATED
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import NOTHING, Reservation, ReservationType, State
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status
from tests.support.protocol.extended_copy import make_named_disk
from tests.support.protocol.token_copy import (
    ZERO_TOKEN,
    parse_information,
    populate_token,
    receive_information,
    write_using_token,
)
from tests.support.storage.logical_unit import (
    data_of,
    make_nexus,
    sense_of,
    settle,
    start,
    store_of,
    task_for,
)
from tests.support.storage.store import MemoryStore

ODX = DiskSettings(odx=True)
HOST, OTHER = make_nexus(), make_nexus("iqn.2026-11.lab.example:node2")
DATA = b"".join(bytes([number]) * 512 for number in range(1, 65))
REVOKED = SenseKey.ILLEGAL_REQUEST, Asc.TOKEN_REVOKED
UNDERRUN = SenseKey.COPY_ABORTED, Asc.COPY_TARGET_DEVICE_DATA_UNDERRUN


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(copying, "PIECE_BYTES", 8 * 512)
    monkeypatch.setattr(copying, "STORE_PIECE_BYTES", 8 * 512)


def make_disks(settings=ODX, reservations=NOTHING):
    """Return a disk that contains DATA and an empty disk, both mapped to both hosts."""
    disks = make_named_disk(1, ODX), make_named_disk(2, settings, reservations)
    store_of(disks[0]).content[: len(DATA)] = DATA
    for nexus in (HOST, OTHER):
        nexus.luns, nexus.copies = dict(enumerate(disks)), {}
    return disks


async def send(lu, cdb, data=(), nexus=HOST):
    outcome = execute(lu, task_for(nexus, cdb, data))
    return outcome if isinstance(outcome, Result) else await outcome


async def information(lu, identifier):
    return parse_information(data_of(await send(lu, receive_information(identifier))))


async def token_of(lu, ranges=((0, 64),), **options):
    data_of(await send(lu, *populate_token(ranges, **options)))
    status, blocks, token = await information(lu, 1)
    assert (status, blocks, len(token)) == (COMPLETED, sum(count for _, count in ranges), 512)
    return token


def blocks_of(lu, lba, count):
    """Return the first byte of each block."""
    return [*store_of(lu).content[lba * 512 : (lba + count) * 512 : 512]]


async def test_odx_is_neither_advertised_nor_accepted_by_default():
    with_odx, without = make_disks(DiskSettings())
    page = "12 01 8F 00FF 00"
    assert data_of(await send(without, page))[4:6] == b"\0\1"
    assert sense_of(await send(without, *populate_token([(0, 1)])))[1] is Asc.INVALID_FIELD_IN_CDB
    # Windows requires this descriptor first, and with exactly this length.
    limits_descriptor = "0000 0020 000000000000 0010 00000258 0000003C" + "00" * 16
    assert data_of(await send(with_odx, page))[4:40] == bytes.fromhex(limits_descriptor)


async def test_another_host_copies_fragments_from_an_offset():
    source, destination = make_disks()
    token = await token_of(source, [(10, 2), (0, 0), (30, 3), (2, 2)])
    command = write_using_token(token, [(5, 1), (0, 3)], offset=3)
    data_of(await send(destination, *command, nexus=OTHER))
    assert blocks_of(destination, 0, 7) == [33, 3, 4, 0, 0, 32, 0]


async def test_disks_with_different_block_sizes_copy_only_whole_blocks():
    source, destination = make_disks(replace(ODX, block_size=4096))
    data_of(await send(destination, *write_using_token(await token_of(source), [(0, 1)], offset=2)))
    assert blocks_of(destination, 0, 9) == [*range(17, 25), 0]
    token = await token_of(source, [(0, 4), (8, 4)])
    result = await send(destination, *write_using_token(token, [(5, 1)]))
    assert sense_of(result)[1] is Asc.INEXACT_SEGMENT


@pytest.mark.parametrize(("thin", "operation"), [(True, "deallocate"), (False, "write_zeroes")])
async def test_zero_token_clears_the_ranges(thin, operation):
    _, lu = make_disks(replace(ODX, thin=thin))
    data_of(await send(lu, *write_using_token(ZERO_TOKEN, [(1, 9), (20, 1)])))
    assert store_of(lu).requests(operation) == [(512, 4096), (4608, 512), (10240, 512)]


async def test_token_of_a_disk_outside_the_session_is_unknown():
    source, destination = make_disks()
    command = write_using_token(await token_of(source), [(0, 64)])
    OTHER.luns = {0: destination}
    assert sense_of(await send(destination, *command, nexus=OTHER))[1] is Asc.TOKEN_UNKNOWN
    assert sense_of(await send(source, receive_information(), nexus=OTHER))[1] is (
        Asc.INVALID_FIELD_IN_CDB
    )


async def test_reservation_of_the_source_applies():
    exclusive = State({OTHER.key: 2}, Reservation(ReservationType.EXCLUSIVE_ACCESS, OTHER.key))
    destination, source = make_disks(reservations=exclusive)
    assert (await send(source, *populate_token([(0, 8)]))).status == Status.RESERVATION_CONFLICT
    await send(source, *populate_token([(0, 8)]), nexus=OTHER)
    token = parse_information(data_of(await send(source, receive_information(), nexus=OTHER)))[2]
    result = await send(destination, *write_using_token(token, [(0, 8)]))
    assert sense_of(result) == (SenseKey.COPY_ABORTED, Asc.THIRD_PARTY_DEVICE_FAILURE)
    assert store_of(destination).content.startswith(DATA)


async def _shrink_and_expand(lu):
    await lu.resize(512)
    await lu.resize(1 << 20)


async def _replace_store(lu):
    lu.take_store(MemoryStore(1 << 20), lu.settings)


async def _replace_content(lu):
    lu.content_replaced()


@pytest.mark.parametrize("change", [_shrink_and_expand, _replace_store, _replace_content])
async def test_change_by_the_operator_revokes_tokens(change):
    source, destination = make_disks()
    command = write_using_token(await token_of(source), [(0, 64)])
    await change(source)
    assert sense_of(await send(destination, *command)) == REVOKED
    assert not source.ranges.locks


async def test_only_an_overlapping_write_revokes_a_token():
    source, destination = make_disks()
    command = write_using_token(await token_of(source, [(20, 2), (8, 8)]), [(0, 10)])
    for lba in (7, 16, 19, 22):
        data_of(await send(source, write_16(lba, 1), [bytes(512)]))
    data_of(await send(destination, *command))
    data_of(await send(source, write_16(15, 1), [bytes(512)]))
    assert sense_of(await send(destination, *command)) == REVOKED


async def test_token_includes_a_write_that_was_running():
    source, destination = make_disks()
    store_of(source).slow = {"write"}
    store_of(source).gate.clear()
    write = start(execute(source, task_for(OTHER, write_16(0, 1), [b"\xff" * 512])))
    await settle()
    populating = asyncio.create_task(token_of(source))
    await settle()
    assert not populating.done()
    store_of(source).gate.set()
    data_of(await write)
    data_of(await send(destination, *write_using_token(await populating, [(0, 2)])))
    assert blocks_of(destination, 0, 2) == [255, 2]


async def test_write_during_a_copy_ends_it_before_it_copies_new_data():
    source, destination = make_disks()
    store_of(destination).slow = {"write"}
    store_of(destination).gate.clear()
    command = write_using_token(await token_of(source), [(0, 64)])
    copy = asyncio.create_task(send(destination, *command))
    await settle()
    data_of(await send(source, write_16(8, 1), [b"\xff" * 512], OTHER))
    store_of(destination).gate.set()
    assert sense_of(await copy) == REVOKED
    assert blocks_of(destination, 7, 2) == [8, 0]
    assert (await information(destination, 2))[0] == FAILED


@pytest.mark.parametrize("is_zero", [False, True])
async def test_slow_copy_reports_a_truncated_count_that_is_durable(monkeypatch, is_zero):
    monkeypatch.setattr(limits, "TOKEN_COPY_TIME_S", 0)
    source, destination = make_disks(replace(ODX, write_cache=False))
    token = ZERO_TOKEN if is_zero else await token_of(source)
    result = await send(destination, *write_using_token(token, [(0, 32), (40, 8)]))
    assert (sense_of(result), result.sense[0], result.sense[3:7]) == (UNDERRUN, 0xF0, b"\0\0\0\x08")
    assert [request[0] for request in store_of(destination).log][1:] == ["flush"]
    assert await information(destination, 2) == (TRUNCATED, 8, b"")


async def test_ranges_longer_than_the_token_are_an_underrun():
    source, destination = make_disks()
    command = write_using_token(await token_of(source, [(0, 3)]), [(0, 5)])
    assert sense_of(await send(destination, *command)) == UNDERRUN
    assert blocks_of(destination, 0, 5) == [1, 2, 3, 0, 0]


async def test_least_recently_used_token_is_evicted(monkeypatch):
    monkeypatch.setattr(limits, "TOKENS_PER_DISK", 2)
    source, destination = make_disks()
    used, unused = [write_using_token(await token_of(source), [(0, 1)]) for _ in range(2)]
    data_of(await send(destination, *used))
    await token_of(source)
    data_of(await send(destination, *used))
    assert sense_of(await send(destination, *unused))[1] is Asc.TOKEN_UNKNOWN


async def test_token_ends_when_it_is_deleted_or_expires(monkeypatch):
    source, destination = make_disks()
    command = write_using_token(await token_of(source), [(0, 1)], flags=DEL_TKN)
    data_of(await send(destination, *command))
    assert sense_of(await send(destination, *command))[1] is Asc.TOKEN_DELETED
    monkeypatch.setattr(limits, "DEFAULT_TOKEN_TIMEOUT_S", 0)
    command = write_using_token(await token_of(source), [(0, 1)])
    await settle()
    assert sense_of(await send(destination, *command))[1] is Asc.TOKEN_EXPIRED
    assert not source.ranges.locks


async def test_invalid_lists_change_nothing_and_yield_no_older_token():
    lu, _ = make_disks()
    token, invalid = await token_of(lu), Asc.INVALID_FIELD_IN_PARAMETER_LIST
    cdb, [data] = write_using_token(token, [(100, 1)])
    for command, asc in (
        ((cdb, [data[:-1]]), Asc.PARAMETER_LIST_LENGTH_ERROR),
        ((cdb, [data[:9]]), Asc.PARAMETER_LIST_LENGTH_ERROR),
        (write_using_token(token, []), invalid),
        (write_using_token(token, [(100, 1), (63, 1)]), invalid),
        (write_using_token(token, [(100, 1)], offset=64), invalid),
        (write_using_token(token, [(100, 1), (2047, 2)]), Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE),
        (write_using_token(token[:-1] + bytes([token[-1] ^ 1]), [(100, 1)]), Asc.TOKEN_UNKNOWN),
        (populate_token([(0, 1)] * 17), Asc.TOO_MANY_SEGMENT_DESCRIPTORS),
        (populate_token([(0, 1)], timeout_s=601), invalid),
        (populate_token([(0, 1)], rod_type=0x0080_0002), invalid),  # a persistent copy
    ):
        assert sense_of(await send(lu, *command)) == (SenseKey.ILLEGAL_REQUEST, asc)
    assert not store_of(lu).log
    assert await information(lu, 1) == (FAILED, 0, b"")
