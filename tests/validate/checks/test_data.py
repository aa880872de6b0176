"""The checks of the data. Each fails on a target that is broken in one way."""

import random

import pytest

from pyiscsi_target.scsi.reservations import ServiceAction
from pyiscsi_target.scsi.task import Result, Status
from pyiscsi_target.validate import Conclusion, Verdict
from pyiscsi_target.validate.checks import data
from pyiscsi_target.validate.checks.data import area
from pyiscsi_target.validate.gates import writes
from tests.support.frontends.validation import Breakage, assert_fails, judge, names, run
from tests.support.servers.broken_target import CONFLICT, illegal_request, with_bytes
from tests.support.storage.logical_unit import overwrite_raw_image

READ_10, WRITE_10, SYNCHRONIZE_CACHE, PR_OUT = 0x28, 0x2A, 0x35, 0x5F
FUA = 0x08
BLOCK = 512
SCRATCH_LBA = 2046


def too_slow(breaker):
    breaker.patch.setattr(data, "_P99_MAXIMUM_S", 0.0)


def no_range_check(breaker):
    """Reads beyond the end return zeroes."""

    def answer(task):
        lba = int.from_bytes(task.cdb[2:6], "big")
        return Result(data=bytes(BLOCK)) if lba >= 8192 else None

    breaker.instead(READ_10, answer)


def stale_for(node):
    """One node always reads the old data, which is zeroes."""

    def apply(breaker):
        breaker.instead(
            READ_10,
            lambda task: (
                Result(data=bytes(2 * BLOCK)) if task.nexus.initiator_name.endswith(node) else None
            ),
        )

    return apply


def no_fua(breaker):
    breaker.instead(
        WRITE_10, lambda task: illegal_request(task, CONFLICT) if task.cdb[1] & FUA else None
    )


def fua_writes_nothing(breaker):
    breaker.instead(WRITE_10, lambda task: Result() if task.cdb[1] & FUA else None)


def writes_despite_conflict(breaker):
    """A WRITE ends in RESERVATION CONFLICT, but changes the disk."""
    unit = breaker.live.app._units["disk"]

    def answer(task, result):
        if result.status == CONFLICT.status and any(map(len, task.data_out)):
            lba = int.from_bytes(task.cdb[2:6], "big")
            overwrite_raw_image(unit, lba * BLOCK, b"".join(task.data_out))
        return result

    breaker.answer(WRITE_10, answer)


def late_write(breaker):
    """A write of the preempted node arrives after the first read of the new owner."""
    unit = breaker.live.app._units["disk"]
    fenced: list[bool] = []

    def remember(state, requester, request, correct):
        fenced.append(True)
        return correct

    def answer(task, result):
        if fenced:
            result = Result(result.status, bytes(result.data or b""))
            overwrite_raw_image(unit, SCRATCH_LBA * BLOCK, b"late" * (BLOCK // 4))
        return result

    breaker.reservations(remember, ServiceAction.PREEMPT_AND_ABORT)
    breaker.answer(READ_10, answer)


def aborts_own_reads(breaker):
    """PREEMPT AND ABORT also aborts the long reads of the node that sends it."""
    breaker.answer(
        READ_10,
        lambda *_: Result(Status.TASK_ABORTED),
        when=lambda task: int.from_bytes(task.cdb[7:9], "big") > 256,
    )


BROKEN: list[Breakage] = [
    ("read-latency", too_slow),
    ("write-latency", too_slow),
    ("reservation-latency", too_slow),
    ("out-of-range", no_range_check),
    ("flush", lambda b: b.answer(SYNCHRONIZE_CACHE, illegal_request)),
    ("shared-data", stale_for("-2")),
    ("fua", no_fua),
    ("fua", fua_writes_nothing),
    ("refused-writes", lambda b: b.access(lambda *_: False)),
    ("refused-writes", writes_despite_conflict),
    ("failover-data", stale_for("-2")),
    ("late-writes", late_write),
    ("abort-amid-reads", aborts_own_reads),
]


@pytest.mark.slow
async def test_flush_check_is_skipped_without_a_write_cache(live, breaker):
    breaker.answer(SYNCHRONIZE_CACHE, illegal_request)
    breaker.answer(0x1A, lambda _, result: with_bytes(result, _14=0))
    result = await judge(live, "flush")
    assert (result.verdict, result.prevented) == (Verdict.SKIP, False)


# Restoring the scratch blocks


@pytest.fixture
def content(tmp_path, live):
    """The disk is full of random data, which must be unchanged afterwards."""
    image = tmp_path / "disk.img"
    before = random.Random(3).randbytes(image.stat().st_size)
    image.write_bytes(before)
    yield before
    assert image.read_bytes() == before


WRITING = [check.id for check in area.checks if writes in check.gates]


@pytest.mark.slow
async def test_nothing_is_written_without_allow_writes(live, content):
    report = await run(live, *(check.id for check in area.checks))
    skipped = [r.check.id for r in report.results if r.verdict is Verdict.SKIP]
    assert skipped == WRITING
    assert report.conclusion is Conclusion.READY, "writes were not requested"
    assert live.app._units["disk"].statistics.write_bytes == 0
    assert not report.writes_allowed


@pytest.mark.slow
async def test_the_disk_is_restored(live, content):
    report = await run(live, *WRITING, allow_writes=True)
    assert report.counts[Verdict.PASS] == len(WRITING) + 2
    assert live.app._units["disk"].statistics.write_bytes > 0
    assert "scratch blocks restored" in report.results[-1].seen


@pytest.mark.slow
@pytest.mark.parametrize("breakage", BROKEN[5:-2], ids=names(BROKEN[5:-2]))
async def test_the_disk_is_restored_after_a_failure(live, breaker, content, breakage):
    await assert_fails(live, breaker, breakage, allow_writes=True)


async def test_write_that_should_conflict_carries_the_existing_data(live, breaker, content):
    """The disk is then unchanged even if the target wrongly accepts the write."""
    sent: list[bytes] = []

    def remember(task):
        sent.append(b"".join(map(bytes, task.data_out)))

    breaker.instead(WRITE_10, remember)
    breaker.access(lambda *_: False)
    result = await judge(live, "outsiders-write", allow_writes=True)
    assert result.verdict is Verdict.FAIL
    assert f"WRITE of LBA {SCRATCH_LBA}: GOOD" in result.seen
    assert sent == [content[SCRATCH_LBA * BLOCK :][:BLOCK]]
