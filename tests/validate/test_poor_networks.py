"""Validations over links that drop large packets, are slow, or have a long round trip."""

import asyncio
import re
import sys
from unittest.mock import AsyncMock

import pytest

from pyiscsi_target.client import Portal, Reservations, ReservationType, Session, TargetUrl
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.util.sockets import ping_command
from pyiscsi_target.validate import CHECKS, Conclusion, Options, Verdict, mtu, validate
from pyiscsi_target.validate.checks import arbitration, device
from pyiscsi_target.validate.gates import free_disk
from tests.support.frontends.validation import QUICK, judge
from tests.support.protocol.impatience import is_large_read, shorten_timeout
from tests.support.protocol.relay import Link, relaying
from tests.support.servers.broken_target import illegal_request
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.network import enter, narrow_bridge

TEST_UNIT_READY, READ_10, PR_OUT = 0x00, 0x28, 0x5F
PREEMPT_AND_ABORT = 5


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the timeout of large reads only, so that a busy machine fails nothing else."""
    shorten_timeout(monkeypatch, is_large_read)


@pytest.fixture
def short_ping(monkeypatch):
    monkeypatch.setattr(mtu, "_PING_TIMEOUT_S", 0.05)


async def validate_over(link, live, *ids, **options):
    """Run some checks through a relay, and return their results by ID."""
    async with relaying(live.address(), link):
        url = TargetUrl(Portal(*link.address), TARGET)
        checks = [check for check in CHECKS if check.id in ids]
        report = await validate(Options(url, **QUICK | options), checks=checks)
    return {result.check.id: result for result in report.results}


# Large packets


@pytest.mark.slow(after=1)
@pytest.mark.usefixtures("impatient", "short_ping")
@pytest.mark.parametrize(("block_size", "idle"), [(512, False), (4096, True)])
async def test_lost_large_packets_fail_one_check_that_names_the_mtu(tmp_path, block_size, idle):
    disks = {"disk": {"path": "ram:", "size": 4 * MIB, "block_size": block_size}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        ids = ("large-reads", "register", "shared-data", "abort-amid-reads")
        link = Link(largest_bytes=1500)
        results = await validate_over(link, live, *ids, idle=idle, allow_writes=True)
        assert live.app._units["disk"].statistics.write_bytes == 0
    failure = results.pop("large-reads")
    assert failure.verdict is Verdict.FAIL
    assert re.search(r"MTU.*: ping .* \d+ 127\.0\.0\.1$", failure.fix)
    assert results.pop("clean-up").verdict is Verdict.PASS
    assert {(one.verdict, one.prevented) for one in results.values()} == {(Verdict.SKIP, True)}


@pytest.mark.usefixtures("impatient")
async def test_disk_that_hangs_gets_no_mtu_hint(live, breaker):
    """Small reads still work, as if they came from a cache."""
    release = asyncio.Event()

    async def hang():
        await release.wait()
        return Result()

    breaker.instead(READ_10, lambda task: hang() if task.cdb[7] else None)
    results = await validate_over(Link(), live, "large-reads", "register")
    release.set()
    assert results["large-reads"].verdict is Verdict.FAIL
    assert "MTU" not in results["large-reads"].fix
    assert results["register"].verdict is Verdict.SKIP


@pytest.mark.slow
@pytest.mark.usefixtures("impatient", "short_ping")
async def test_target_on_which_small_reads_fail_too_gets_no_mtu_hint(live, breaker):
    breaker.answer(READ_10, illegal_request, when=lambda task: not task.cdb[7])
    results = await validate_over(Link(largest_bytes=1500), live, "large-reads")
    assert results["large-reads"].verdict is Verdict.FAIL
    assert "MTU" not in results["large-reads"].fix


@pytest.mark.slow
@pytest.mark.usefixtures("impatient", "steady_clock")
async def test_read_that_trickles_in_gets_no_mtu_hint(live, monkeypatch):
    monkeypatch.setattr(mtu, "_PING_TIMEOUT_S", 1.0)
    results = await validate_over(Link(bytes_per_s=100_000), live, "large-reads")
    assert results["large-reads"].verdict is Verdict.FAIL
    assert "MTU" not in results["large-reads"].fix


@pytest.mark.slow
@pytest.mark.usefixtures("impatient", "short_ping")
async def test_switch_without_jumbo_frames_fails_one_check_of_a_whole_validation(tmp_path):
    with narrow_bridge(9000, 1500) as (_, host):
        config = config_of(tmp_path, server={"portals": ["192.0.2.1:3260"]})
        async with serving(config, tmp_path):
            enter(host)
            url = TargetUrl(Portal("192.0.2.1"), TARGET)
            report = await validate(Options(url, **QUICK | {"idle": False}))
    (failure,) = (result for result in report.results if result.verdict is Verdict.FAIL)
    assert failure.fix.endswith(": ping -M do -s 8972 192.0.2.1")
    assert report.conclusion is Conclusion.NOT_READY
    dependent = [result for result in report.results if free_disk in result.check.gates]
    assert {result.verdict for result in dependent} == {Verdict.SKIP}
    assert report.target.serial


@pytest.mark.parametrize(
    ("platform", "address", "command"),
    [
        ("win32", "192.0.2.1", "ping -f -l 8972 192.0.2.1"),
        ("darwin", "192.0.2.1", "ping -D -s 8972 192.0.2.1"),
        ("linux", "2001:db8::1", "ping -M do -s 8952 2001:db8::1"),
    ],
)
def test_ping_command_suits_the_system(monkeypatch, platform, address, command):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        assert ping_command(address, 9000) == command


@pytest.mark.slow
async def test_disk_that_is_reserved_for_exclusive_access_skips_the_large_reads(live):
    async with Session.connect(Portal(*live.address()), TARGET) as session:
        await session.ready(0)
        await Reservations(session, 0).register(1)
        await Reservations(session, 0).reserve(1, ReservationType.EXCLUSIVE_ACCESS)
        assert (await judge(live, "large-reads")).verdict is Verdict.SKIP


@pytest.mark.slow
async def test_check_that_could_not_begin_does_not_give_its_own_advice(live, breaker):
    breaker.answer(TEST_UNIT_READY, illegal_request)
    result = await judge(live, "world-wide-name")
    assert result.verdict is Verdict.FAIL
    assert result.fix not in ("", result.check.fix)


# Slow links


@pytest.fixture
def slow_link(monkeypatch):
    """A link of at most 40 Mbit/s, which carries less than one large read in the allowed time."""
    monkeypatch.setattr(device, "_READING_S", 0.04)
    monkeypatch.setattr(device, "_RATE_ROUNDS", 1)
    return Link(bytes_per_s=5e6)


@pytest.mark.slow
async def test_slow_link_gets_fewer_reads_and_a_warning_with_the_rate(live, slow_link):
    results = await validate_over(slow_link, live, "large-reads", "abort-amid-reads", rounds=1)
    assert results["large-reads"].verdict is Verdict.WARN
    assert 0 < float(re.findall(r"([\d.]+) Mbit/s", results["large-reads"].seen)[0]) <= 40
    assert results["abort-amid-reads"].verdict is Verdict.PASS
    assert "with 2 reads" in results["abort-amid-reads"].seen


@pytest.mark.slow
async def test_fast_link_gets_all_reads(live, monkeypatch):
    monkeypatch.setattr(device, "_READING_S", 1000)
    ids = ("large-reads", "abort-amid-reads")
    results = await validate_over(Link(), live, *ids, rounds=1, timeout_s=4000)
    assert "with 32 reads" in results["abort-amid-reads"].seen


@pytest.mark.slow
async def test_missing_response_to_preempt_and_abort_fails_on_a_slow_link(live, breaker, slow_link):
    async def hang():
        await release.wait()
        return Result()

    release = asyncio.Event()
    breaker.instead(PR_OUT, lambda task: hang() if task.cdb[1] == PREEMPT_AND_ABORT else None)
    shorten_timeout(breaker.patch, lambda cdb: (cdb[0], cdb[1]) == (PR_OUT, PREEMPT_AND_ABORT))
    results = await validate_over(slow_link, live, "large-reads", "abort-amid-reads")
    release.set()
    assert results["abort-amid-reads"].verdict is Verdict.FAIL
    assert "PREEMPT AND ABORT" in results["abort-amid-reads"].fix


# Long round trips


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("round_trip_s", "is_named"), [(60, True), (1e-6, False)])
async def test_slow_takeovers_name_the_round_trip_only_if_it_is_the_cause(
    live, monkeypatch, round_trip_s, is_named
):
    monkeypatch.setattr(arbitration, "_TAKEOVERS_MAXIMUM_S", 1e-4)
    monkeypatch.setattr(arbitration, "_round_trip_s", AsyncMock(return_value=round_trip_s))
    result = await judge(live, "hundred-disks")
    assert result.verdict is Verdict.WARN
    assert ("round trip" in result.seen) is is_named


@pytest.mark.exhaustive
async def test_round_trip_of_a_link_is_measured(live, monkeypatch):
    monkeypatch.setattr(arbitration, "_TAKEOVERS_MAXIMUM_S", 0.0)
    results = await validate_over(Link(delay_s=0.1), live, "hundred-disks")
    assert int(re.findall(r"round trip of (\d+) ms", results["hundred-disks"].seen)[0]) >= 100
