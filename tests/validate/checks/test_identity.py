"""The checks of the disk's identity. Each fails on a target that is broken in one way."""

import itertools
from collections import defaultdict

import pytest

from pyiscsi_target.scsi.commands import vpd
from pyiscsi_target.scsi.task import Nexus
from pyiscsi_target.validate import Verdict
from tests.support.frontends.validation import Breakage, judge, run
from tests.support.protocol.designators import (
    ASCII,
    BINARY,
    EUI64,
    GOOD_NAA,
    GOOD_PORT,
    NAA,
    T10,
    descriptor,
)
from tests.support.servers.broken_target import illegal_request, with_bytes
from tests.support.servers.live import config_of, serving


def another_name(unique):
    return descriptor(NAA, BINARY, (3 << 60 | unique).to_bytes(8, "big"))


def new_name_for_each_session(breaker):
    numbers: dict[int, int] = defaultdict(itertools.count(1).__next__)
    seen: list[Nexus] = []  # keeps them alive, so that each has its own id()

    def content(nexus, real):
        seen.append(nexus)
        return another_name(numbers[id(nexus)])

    breaker.page(0x83, content)


BROKEN: list[Breakage] = [
    ("vpd-pages", lambda b: b.page(0x00, lambda _, pages: pages[::-1])),
    ("vpd-pages", lambda b: b.page(0x00, lambda _, pages: b"\x80" + pages)),
    ("vpd-pages", lambda b: b.page(0x00, lambda _, pages: pages.replace(b"\x83", b""))),
    ("vpd-pages", lambda b: b.page(0x00, lambda _, pages: pages + b"\xff")),
    ("vpd-pages", lambda b: b.page(0x00, lambda _, pages: b"")),
    (
        "vpd-pages",
        lambda b: b.answer(
            0x12,
            lambda _, result: with_bytes(result, _3=200),
            when=lambda task: task.cdb[2] == 0x80,
        ),
    ),
    ("serial-number", lambda b: b.page(0x80, lambda *_: b"    ")),
    ("serial-number", lambda b: b.page(0x80, lambda *_: b"S\x1b[2J")),
    ("serial-number", lambda b: b.page(0x00, lambda _, pages: pages.replace(b"\x80", b""))),
    ("world-wide-name", lambda b: b.designations(lambda lu: descriptor(T10, ASCII, b"LAB"))),
    ("world-wide-name", lambda b: b.designations(lambda lu: b"")),
    (
        "world-wide-name",
        lambda b: b.answer(0x12, illegal_request, when=lambda task: task.cdb[2] == 0x83),
    ),
    (
        "designators-sound",
        lambda b: b.designations(lambda lu: GOOD_NAA + descriptor(EUI64, ASCII, bytes(8))),
    ),
    ("designators-sound", lambda b: b.page(0x83, lambda _, content: content + b"\x01\x03\x00\x08")),
    ("names-unique", lambda b: b.designations(lambda lu: GOOD_NAA)),
    (
        "same-for-nodes",
        lambda b: b.page(0x83, lambda n, _: another_name(hash(n.initiator_name) % 99)),
    ),
    ("same-for-nodes", lambda b: b.page(0x80, lambda n, _: n.initiator_name[-8:].encode())),
    ("same-on-paths", lambda b: b.page(0x83, lambda n, _: another_name(n.relative_target_port))),
    ("same-after-reconnect", new_name_for_each_session),
    ("target-port", lambda b: b.patch.setattr(vpd, "target_designations", lambda nexus: b"")),
]


@pytest.mark.slow
async def test_same_relative_port_on_two_portals_is_a_warning(live, breaker):
    """Multipath I/O cannot tell such paths apart."""
    assert (await run(live, "second-session", "target-port")).counts[Verdict.PASS] == 4
    breaker.patch.setattr(vpd, "target_designations", lambda nexus: GOOD_PORT)
    report = await run(live, "second-session", "target-port")
    (result,) = (r for r in report.results if r.check.id == "target-port")
    assert result.verdict is Verdict.WARN
    assert result.seen.startswith("relative target port 1 at ")


async def test_comparisons_are_skipped_with_one_disk_and_one_portal(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        report = await run(live, "names-unique", "same-on-paths")
    results = {r.check.id: (r.verdict, r.seen, r.prevented) for r in report.results}
    assert results["names-unique"] == (Verdict.SKIP, "the target has only one disk", False)
    assert results["same-on-paths"] == (Verdict.SKIP, "there is only one path to the target", False)


@pytest.mark.slow
async def test_serial_number_with_a_trailing_nul_is_a_warning(live, breaker):
    breaker.page(0x80, lambda *_: b"S1\0")
    result = await judge(live, "serial-number")
    assert (result.verdict, result.seen) == (Verdict.WARN, "S1 followed by a NUL byte")
