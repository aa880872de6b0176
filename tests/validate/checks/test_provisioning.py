"""The checks of thin provisioning and ODX. Each fails on a target that is broken in one way."""

import struct

import pytest

from pyiscsi_target.scsi.task import Result
from pyiscsi_target.validate import Verdict
from pyiscsi_target.validate.checks.provisioning import area
from tests.support.frontends.validation import Breakage, judge, run
from tests.support.servers.broken_target import illegal_request, with_bytes
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.logical_unit import overwrite_raw_image
from tests.support.system.capabilities import HOLES, needs

INQUIRY, UNMAP, SERVICE_ACTION_IN = 0x12, 0x42, 0x9E
READ_CAPACITY_16, GET_LBA_STATUS = 0x10, 0x12
BLOCK, SCRATCH_LBA = 512, 2046


def copy_descriptor(kind, content):
    return struct.pack(">HH", kind, len(content)) + content


def commands_descriptor(*commands):
    listed = b"".join(commands)
    return copy_descriptor(0x0001, bytes([len(listed)]) + listed)


LIMITS = copy_descriptor(0x0000, bytes(0x20))
COMMANDS = commands_descriptor(b"\x83\x02\x10\x11", b"\x84\x01\x07")


def offering_copies(page, *, flag=0x08):
    """A disk with page 8Fh and the 3PC bit."""

    def apply(breaker):
        breaker.page(0x8F, lambda *_: page)
        breaker.answer(
            INQUIRY,
            lambda _, result: with_bytes(result, _5=flag),
            when=lambda task: not task.cdb[1],
        )

    return apply


def not_thin(task, result):
    return with_bytes(result, _14=0)


def is_capacity(task):
    return task.cdb[1] == READ_CAPACITY_16


def is_lba_status(task):
    return task.cdb[1] == GET_LBA_STATUS


def other_page(code, position, value):
    def content(nexus, real):
        return real[:position] + bytes([value]) + real[position + 1 :]

    return lambda b: b.page(code, content)


def unmaps_more(breaker):
    unit = breaker.live.app._units["disk"]

    def answer(task, result):
        overwrite_raw_image(unit, (SCRATCH_LBA - 1) * BLOCK, b"\xee" * BLOCK)
        return result

    breaker.answer(UNMAP, answer)


def unmaps_to_garbage(breaker):
    unit = breaker.live.app._units["disk"]

    def answer(task, result):
        overwrite_raw_image(unit, SCRATCH_LBA * BLOCK, b"\xee" * BLOCK)
        return result

    breaker.answer(UNMAP, answer)


BROKEN: list[Breakage] = [
    ("thin", other_page(0xB2, 2, 0)),
    ("thin", lambda b: b.page(0x00, lambda _, pages: pages.replace(b"\xb2", b""))),
    ("thin", lambda b: b.answer(SERVICE_ACTION_IN, not_thin, when=is_capacity)),
    ("thin", lambda b: b.page(0xB0, lambda _, real: real[:16] + bytes(8) + real[24:])),
    ("thin", lambda b: b.page(0xB0, lambda _, real: real[:12])),
    ("lba-status", lambda b: b.answer(SERVICE_ACTION_IN, illegal_request, when=is_lba_status)),
    (
        "lba-status",
        lambda b: b.answer(
            SERVICE_ACTION_IN, lambda *_: Result(data=bytes(24)), when=is_lba_status
        ),
    ),
    (
        "lba-status",
        lambda b: b.answer(SERVICE_ACTION_IN, lambda *_: Result(data=bytes(8)), when=is_lba_status),
    ),
    ("unmap", unmaps_more),
    ("unmap", unmaps_to_garbage),
    ("unmap", lambda b: b.answer(UNMAP, illegal_request)),
    ("odx", offering_copies(LIMITS + COMMANDS, flag=0)),
    ("odx", offering_copies(COMMANDS)),
    ("odx", offering_copies(LIMITS)),
    ("odx", offering_copies(LIMITS + commands_descriptor(b"\x83\x01\x10"))),
    ("odx", offering_copies(LIMITS + b"\0")),
    ("odx", offering_copies(LIMITS[:-1])),
]


@pytest.mark.slow
async def test_complete_copy_offload_passes(live, breaker):
    offering_copies(LIMITS + COMMANDS)(breaker)
    result = await judge(live, "odx")
    assert (result.verdict, result.seen) == (
        Verdict.PASS,
        "2 descriptors, all ODX commands",
    )


@pytest.mark.slow
async def test_a_fully_provisioned_disk_passes(tmp_path):
    """The checks are skipped if the target does not support the features."""
    disk = {"path": "disk.img", "size": 4 * MIB, "thin": False}
    async with serving(config_of(tmp_path, disks={"disk": disk}), tmp_path) as live:
        report = await run(live, *(check.id for check in area.checks), allow_writes=True)
    found = {r.check.id: (r.verdict, r.prevented) for r in report.results}
    assert {found[check.id] for check in area.checks} == {(Verdict.SKIP, False)}


@needs(HOLES)
async def test_unmap_below_the_granularity_may_keep_the_data(live, breaker):
    breaker.instead(UNMAP, lambda task: Result())
    result = await judge(live, "unmap", allow_writes=True)
    assert result.verdict is Verdict.PASS
    assert "smaller than the disk's unmap granularity" in result.seen
