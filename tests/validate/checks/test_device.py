"""The checks of the device. Each fails on a target that is broken in one way."""

import re
import struct

import pytest

from pyiscsi_target.client import Result as Answered
from pyiscsi_target.scsi.sense import Asc, ScsiError, SenseKey, Status, encode_sense
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.validate import Verdict
from tests.support.frontends.validation import Breakage, judge
from tests.support.servers.broken_target import Breaker, illegal_request, with_bytes
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

INQUIRY, MODE_SENSE_6, READ_CAPACITY_10, REPORT_LUNS = 0x12, 0x1A, 0x25, 0xA0
TEST_UNIT_READY, READ_10 = 0x00, 0x28


def standard(**at):
    """Replace bytes of the standard INQUIRY data."""
    return lambda b: b.answer(
        INQUIRY, lambda _, result: with_bytes(result, **at), when=lambda task: not task.cdb[1]
    )


def mode(page, **at):
    """Replace bytes of a mode page, or reject the page if no bytes are given."""
    return lambda b: b.answer(
        MODE_SENSE_6,
        lambda task, result: with_bytes(result, **at) if at else illegal_request(task, result),
        when=lambda task: task.cdb[2] == page,
    )


def luns(*numbers, length=None):
    """Replace the list of LUNs, and optionally its LUN LIST LENGTH."""
    data = b"".join(struct.pack(">Q", number << 48) for number in numbers)
    whole = struct.pack(">I4x", len(data) if length is None else length) + data

    def answer(task, result):
        return Result(data=whole[: int.from_bytes(task.cdb[6:10], "big")])

    return lambda b: b.answer(REPORT_LUNS, answer)


def sense(key, asc):
    error = ScsiError(key, asc)
    return Result(Status.CHECK_CONDITION, sense=encode_sense(error, descriptor=False))


def readiness(lun, result):
    """Replace the result of TEST UNIT READY for one LUN."""
    return lambda b: b.answer(
        TEST_UNIT_READY, lambda *_: result, when=lambda task: task.lun == lun << 48
    )


NOT_READY = sense(SenseKey.NOT_READY, Asc.MEDIUM_NOT_PRESENT)
STANDBY = sense(SenseKey.NOT_READY, Asc.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE)
ATTENTION = sense(SenseKey.UNIT_ATTENTION, Asc.INQUIRY_DATA_HAS_CHANGED)
OTHER_ERROR = sense(SenseKey.DATA_PROTECT, Asc.PERSISTENT_RESERVATION_INFORMATION_LOST)


def lun_0_rejects_inquiry(breaker):
    breaker.answer(INQUIRY, illegal_request, when=lambda task: task.lun == 0)


def every_lun_is_a_disk(breaker):
    """Every LUN responds as a disk."""
    breaker.answer(INQUIRY, lambda _, result: with_bytes(result, _0=0))


def hidden_before_report_luns(breaker):
    """A session only finds a disk after REPORT LUNS."""
    asked: set[int] = set()

    def remember(task, result):
        asked.add(id(task.nexus))
        return result

    breaker.answer(REPORT_LUNS, remember)
    breaker.answer(
        INQUIRY,
        lambda _, result: with_bytes(result, _0=0x7F),
        when=lambda task: id(task.nexus) not in asked,
    )


def no_residual(breaker):
    real = Answered.of

    def of(event):
        event.residual_bytes = 0
        return real(event)

    breaker.patch.setattr(Answered, "of", of)


def length_follows_allocation(breaker):
    """LUN LIST LENGTH is wrongly reduced to the allocation length."""

    def answer(task, result):
        data = bytes(result.data or b"")
        return Result(data=struct.pack(">I", len(data) - 8) + data[4:])

    breaker.answer(REPORT_LUNS, answer)


def size_by_node(breaker):
    breaker.answer(
        0x9E,
        lambda _, result: with_bytes(result, _6=0x77),
        when=lambda task: task.nexus.initiator_name.endswith("-2"),
    )


def missing_page(code):
    return lambda b: b.page(0x00, lambda _, pages: pages.replace(bytes([code]), b""))


BROKEN: list[Breakage] = [
    ("report-luns-16", length_follows_allocation),
    ("report-luns-16", lambda b: b.answer(REPORT_LUNS, lambda *_: Result(data=bytes(4)))),
    ("report-luns-16", lambda b: b.answer(REPORT_LUNS, illegal_request)),
    ("residual", no_residual),
    ("lun-0", lun_0_rejects_inquiry),
    ("large-reads", lambda b: b.answer(READ_10, illegal_request)),
    ("one-lun", every_lun_is_a_disk),
    ("one-lun", hidden_before_report_luns),
    ("luns", luns(0, 1, 1)),
    ("luns", luns(0, 1, length=17)),
    ("other-disks", readiness(1, NOT_READY)),
    ("inquiry", standard(_2=3)),
    ("inquiry", standard(_3=1)),
    ("inquiry", standard(_4=200)),
    ("queueing", standard(_7=0)),
    ("queueing", standard(_60=0)),
    ("capacity", lambda b: b.answer(READ_CAPACITY_10, lambda _, r: with_bytes(r, _3=9))),
    ("capacity", lambda b: b.answer(READ_CAPACITY_10, lambda *_: Result(data=bytes(7)))),
    ("capacity", size_by_node),
    ("mode-caching", mode(0x08)),
    ("mode-caching", mode(0x08, _12=0x0A)),
    ("mode-caching", mode(0x08, _3=0xF0)),
    ("mode-all", mode(0x3F)),
    ("mode-exceptions", mode(0x1C)),
    ("writable", mode(0x08, _2=0x90)),
    ("dpofua", mode(0x08, _2=0x00)),
    ("vpd-block-limits", lambda b: b.page(0xB0, lambda _, content: content[:0x0C])),
    ("vpd-block-limits", missing_page(0xB0)),
    ("vpd-characteristics", lambda b: b.page(0xB1, lambda _, content: content + bytes(4))),
    ("vpd-provisioning", missing_page(0xB2)),
    ("vpd-provisioning", lambda b: b.page(0xB2, lambda *_: b"")),
    (
        "vpd-unlisted",
        lambda b: b.answer(
            INQUIRY, lambda *_: Result(data=b"\0\0\0\0"), when=lambda task: task.cdb[2] == 0xDF
        ),
    ),
]


@pytest.mark.slow
async def test_the_reason_is_reported(live, breaker):
    mode(0x08)(breaker)
    result = await judge(live, "mode-caching")
    assert result.seen == (
        "MODE SENSE(6) of page 08h by node 1: CHECK CONDITION, ILLEGAL REQUEST,"
        " 20h/00h INVALID COMMAND OPERATION CODE"
    )
    assert result.expected == "GOOD"


@pytest.mark.slow
async def test_target_without_lun_0_is_a_warning(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"luns": {1: "disk"}}})
    async with serving(config, tmp_path) as live:
        result = await judge(live, "lun-0")
    assert result.verdict is Verdict.WARN
    assert "iPXE" in result.expected


@pytest.mark.slow
async def test_lun_that_windows_cannot_use_is_a_warning(live, breaker):
    luns(0, 1, 0x4100)(breaker)
    result = await judge(live, "luns")
    assert result.verdict is Verdict.WARN, "the others can be used"
    assert result.seen == "LUN 100h"


@pytest.mark.slow
async def test_inquiry_error_for_an_absent_lun_is_a_warning(live, breaker):
    """Linux treats the error as "no disk"."""
    breaker.answer(INQUIRY, illegal_request, when=lambda task: task.lun == 255 << 48)
    assert (await judge(live, "one-lun")).verdict is Verdict.WARN


@pytest.mark.slow
async def test_unusual_block_size_is_a_warning(live, breaker):
    breaker.answer(READ_CAPACITY_10, lambda _, result: with_bytes(result, _6=4))
    breaker.answer(0x9E, lambda _, result: with_bytes(result, _10=4))
    result = await judge(live, "capacity")
    assert (result.verdict, result.seen) == (Verdict.WARN, "blocks of 1024 bytes")


@pytest.mark.slow
@pytest.mark.parametrize(("exponent", "verdict"), [(3, Verdict.PASS), (4, Verdict.WARN)])
async def test_physical_sectors_above_4_kib_are_a_warning(live, breaker, exponent, verdict):
    breaker.answer(0x9E, lambda _, result: with_bytes(result, _13=exponent))
    assert (await judge(live, "capacity")).verdict is verdict


@pytest.mark.slow
async def test_unlisted_page_check_is_skipped_if_every_page_is_listed(live, breaker):
    breaker.page(0x00, lambda *_: bytes(range(256)))
    assert (await judge(live, "vpd-unlisted")).verdict is Verdict.SKIP


async def test_only_the_problems_of_other_disks_themselves_count(tmp_path, monkeypatch):
    conflict = Result(Status.RESERVATION_CONFLICT)
    results = {1: STANDBY, 2: ATTENTION, 3: conflict, 4: NOT_READY, 5: OTHER_ERROR}
    disks = {f"disk{lun}": {"path": "ram:", "size": "1 MiB"} for lun in range(6)}
    disks["dvd"] = {"path": "empty:", "cdrom": True}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        breaker = Breaker(monkeypatch, live)
        for lun, result in results.items():
            readiness(lun, result)(breaker)
        for named, verdict in ((None, Verdict.FAIL), (0, Verdict.WARN)):
            found = await judge(live, "other-disks", lun=named)
            assert (found.verdict, re.findall(r"LUN (\d)", found.seen)) == (verdict, ["4", "5"])


@pytest.mark.slow
async def test_another_error_of_another_disk_is_a_warning(live, breaker):
    readiness(1, OTHER_ERROR)(breaker)
    assert (await judge(live, "other-disks")).verdict is Verdict.WARN
