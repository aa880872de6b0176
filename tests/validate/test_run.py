"""Complete validations of correct, hostile and busy targets, including the clean-up."""

import asyncio
import random
import socket
from dataclasses import replace

import pytest

from pyiscsi_target.client import (
    ConnectionLost,
    Portal,
    Reservations,
    Session,
    TargetUrl,
)
from pyiscsi_target.scsi.reservations import ServiceAction
from pyiscsi_target.scsi.target_device import TargetDevice
from pyiscsi_target.scsi.task import Result, Status
from pyiscsi_target.server.access.acl import Acl
from pyiscsi_target.validate import (
    CHECKS,
    Check,
    Conclusion,
    Importance,
    Options,
    Verdict,
    node_names,
    validate,
)
from pyiscsi_target.validate.cluster import Cluster
from pyiscsi_target.validate.outcome import Failed, Passed, Skipped
from pyiscsi_target.validate.run import _reach
from tests.support.frontends.validation import QUICK, checks_of, options_for, run
from tests.support.protocol.engine import TARGET_NAME
from tests.support.protocol.fake_target import fake_target
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.capabilities import HOLES, needs


def not_passed(report):
    return {
        r.check.id: (r.verdict, r.seen) for r in report.results if r.verdict is not Verdict.PASS
    }


PR_AREAS = ("Registrations", "Reservations")


def internal_errors(report):
    return [r.seen for r in report.results if "internal error in the check" in r.seen]


NO_ODX = {"odx": (Verdict.SKIP, "ODX is not supported (page 8Fh is for EXTENDED COPY)")}


# A good target


@needs(HOLES)
async def test_this_server_is_ready(live, tmp_path):
    """All checks pass, including those that write, and the disk is unchanged afterwards."""
    image = tmp_path / "disk.img"
    before = random.Random(1).randbytes(image.stat().st_size)
    image.write_bytes(before)
    report = await validate(options_for(live, allow_writes=True))
    assert not_passed(report) == NO_ODX
    assert report.conclusion is Conclusion.READY
    assert [r.check.id for r in report.results] == [check.id for check in CHECKS]
    assert image.read_bytes() == before
    reservations = live.app._units["disk"].reservations
    assert (reservations.registrations, reservations.reservation) == ({}, None)


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("count", [2, 8])
async def test_validation_passes_with_two_and_with_eight_nodes(live, count):
    """Without writes, only checks that write are skipped."""
    report = await validate(options_for(live, initiator_names=node_names(count)))
    missing = not_passed(report)
    assert missing.pop("odx")
    assert {seen for _, seen in missing.values()} == {
        "this check writes to the disk; use `validate --allow-writes` on the command line"
    }
    assert report.conclusion is Conclusion.READY
    assert [len(node.nexuses) for node in report.nodes] == [2, 2, *[1] * (count - 2)]


@pytest.mark.slow
async def test_validation_passes_with_one_portal_and_4096_byte_blocks(tmp_path):
    disk = {"path": "ram:", "size": "8 MiB", "block_size": 4096}
    async with serving(config_of(tmp_path, disks={"disk": disk}), tmp_path) as live:
        report = await validate(options_for(live, allow_writes=True))
    assert not_passed(report).keys() == {"names-unique", "same-on-paths", "other-disks", "odx"}
    assert report.target.block_size == 4096


@pytest.mark.slow
async def test_validation_passes_with_one_name_for_all_nodes(live):
    """The nodes can share one name, because their ISIDs differ."""
    names = node_names(3, ("iqn.2026-11.lab.example:only",))
    checks = [check for check in CHECKS if check.area in ("Discovery and login", "Reservations")]
    report = await validate(options_for(live, initiator_names=names), checks=checks)
    assert report.conclusion is Conclusion.READY


@pytest.mark.slow
async def test_report_describes_the_target(live):
    report = await run(live, "inquiry", lun=1)
    target = report.target
    assert (target.name, target.lun, target.disks) == (TARGET, 1, (0, 1))
    assert (target.vendor, target.product, target.revision) == ("PYISCSI", "Virtual Disk", "0001")
    assert len(target.serial) == 16
    assert (target.size_bytes, target.block_size) == (4 << 20, 512)
    assert len(target.portals) == 2
    assert report.duration_s > 0
    assert not report.interrupted


# A disk that cannot be written


@pytest.mark.slow
async def test_write_protection_fails_one_check(tmp_path):
    """Checks that need to write are skipped, so only one check fails."""
    (tmp_path / "disk.img").write_bytes(bytes(4 << 20))
    disk = {"path": "disk.img", "read_only": True}
    async with serving(config_of(tmp_path, disks={"disk": disk}), tmp_path) as live:
        report = await validate(options_for(live, allow_writes=True))
    missing = not_passed(report)
    assert missing.pop("writable")[0] is Verdict.FAIL
    assert {verdict for verdict, _ in missing.values()} == {Verdict.SKIP}
    protected = {id for id, (_, seen) in missing.items() if "is write-protected" in seen}
    assert missing.keys() - protected == {"names-unique", "same-on-paths", "other-disks", "odx"}
    assert protected >= {"registrants-write", "preempt-fences", "each-node", "late-writes", "unmap"}
    assert report.conclusion is Conclusion.NOT_READY


# A target that rejects every login


@pytest.mark.slow
async def test_unknown_target_stops_the_validation_at_the_login(live):
    options = options_for(live)
    url = replace(options.url, target="iqn.2026-11.lab.example:nowhere")
    seen: list[str] = []
    report = await validate(
        replace(options, url=url), on_progress=lambda check, _: seen.append(check.id)
    )
    assert [r.check.id for r in report.results] == ["discovery", "login", "clean-up"]
    assert list(dict.fromkeys(seen)) == ["discovery", "login", "clean-up"]
    assert [r.verdict for r in report.results] == [Verdict.FAIL, Verdict.FAIL, Verdict.PASS]
    assert report.refused.startswith(f"no node can log in to {url.target}: 127.0.0.1:")
    assert "status 0203h: not found" in report.refused
    assert f"check the target's name (the portal offers {TARGET})" in report.refused
    assert report.headline == f"NOT READY for a cluster: {report.refused}"
    assert (report.interrupted, report.conclusion) == (False, Conclusion.NOT_READY)


# A disk that others use


@pytest.mark.slow
async def test_a_disk_in_use_is_not_touched(live):
    unit = live.app._units["disk"]
    async with Session.connect(Portal(*live.address()), TARGET) as session:
        await session.ready(0)
        await Reservations(session, 0).register(0xF00D)
        before, written = unit.reservations, unit.statistics.write_bytes
        report = await validate(options_for(live, allow_writes=True))
        assert unit.reservations == before
        assert unit.statistics.write_bytes == written
        assert await session.ready(0) == []
    assert report.conclusion is Conclusion.UNPROVEN
    assert report.counts[Verdict.FAIL] == 0
    in_use = [
        r for r in report.results if r.seen.startswith("the disk is in use: other initiators")
    ]
    assert {r.check.area for r in in_use} >= {"Reservations", "Arbitration", "Data"}
    assert all((r.verdict, r.prevented) == (Verdict.SKIP, True) for r in in_use)
    assert report.results[-1].verdict is Verdict.PASS


@pytest.mark.slow
async def test_foreign_registration_skips_the_remaining_checks_and_is_kept(live, breaker):
    other_nexus = ("iqn.2026-11.lab.example:other,i,0x400001370000", 1)

    def one_more(state, requester, request, correct):
        registrations = {**correct.state.registrations, other_nexus: 0xF00D}
        return replace(correct, state=replace(correct.state, registrations=registrations))

    breaker.reservations(one_more, ServiceAction.RESERVE)
    report = await run(live, "register-all", "reserve", "one-owner", "clear")
    register_all, reserve, *rest = report.results[1:-1]
    assert register_all.verdict is Verdict.PASS
    assert (reserve.verdict, reserve.prevented) == (Verdict.PASS, False), "it sends no READ KEYS"
    assert {(r.verdict, r.prevented) for r in rest} == {(Verdict.SKIP, True)}
    assert other_nexus in live.app._units["disk"].reservations.registrations


@pytest.mark.slow
async def test_a_failure_does_not_count_if_others_registered(live, breaker):
    other_nexus = ("iqn.2026-11.lab.example:other,i,0x400001370000", 1)

    def one_more(state, requester, request, correct):
        registrations = {**correct.state.registrations, other_nexus: 0xF00D}
        return replace(correct, state=replace(correct.state, registrations=registrations))

    breaker.reservations(one_more, ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY)
    report = await run(live, "register", "clear")
    register, clear = report.results[1:3]
    assert (register.verdict, register.prevented) == (Verdict.SKIP, True)
    assert register.seen.startswith("other initiators registered during the validation: 0000")
    assert clear.seen == register.seen


# Hostile targets


async def hostile(fake):
    fields = {**QUICK, "timeout_s": 0.2}
    return await validate(Options(TargetUrl(fake.portal, TARGET_NAME), **fields))


def assert_not_ready(report):
    """Check that the target fails the validation and that every check has a result."""
    assert report.conclusion is Conclusion.NOT_READY
    assert not internal_errors(report)
    assert len(report.results) == len(CHECKS)


async def test_closed_port_raises_connection_lost():
    with pytest.raises(ConnectionLost, match="Connection refused"):
        await validate(Options(TargetUrl(Portal("127.0.0.1", 1), TARGET_NAME)))


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_silent_target_fails_the_validation():
    async with fake_target() as fake:
        fake.silent = True
        report = await hostile(fake)
    assert_not_ready(report)
    discovery, login, stay = report.results[:3]
    assert "login timed out after 0.2 s" in discovery.seen
    assert login.verdict is Verdict.FAIL
    assert (stay.verdict, stay.prevented) == (Verdict.SKIP, True)
    assert "node 1 (iqn.2026-11.org.pyiscsi-target:validate-node-1) could not" in stay.seen


@pytest.mark.usefixtures("steady_clock")
async def test_target_that_sends_garbage_fails_the_validation():
    async with fake_target() as fake:
        fake.script = lambda data: random.Random(len(data)).randbytes(200)
        report = await hostile(fake)
    assert_not_ready(report)
    assert "protocol error" in report.results[0].seen


async def test_target_that_closes_the_connection_fails_the_validation():
    async with fake_target() as fake:
        fake.script = lambda data: None
        report = await hostile(fake)
    assert_not_ready(report)


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_target_that_hangs_after_login_fails_the_validation(live, breaker):
    """The target responds to no command. A sample of the checks is enough."""
    release = asyncio.Event()

    async def never(task):
        await release.wait()
        return Result()

    breaker.patch.setattr(TargetDevice, "execute", lambda device, task: never(task))
    report = await validate(options_for(live, timeout_s=0.2), checks=CHECKS[::5])
    release.set()
    assert report.conclusion is Conclusion.NOT_READY
    assert not internal_errors(report)
    late = [r.seen for r in report.results if "no response to a command to LUN" in r.seen]
    assert late


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seed", range(6))
async def test_random_responses_cause_no_internal_error(live, breaker, seed):
    """Random data, statuses and sense data lead to verdicts, never to exceptions."""
    generator = random.Random(seed)
    real = TargetDevice.execute

    def execute(device, task):
        if generator.random() < 0.5:
            return real(device, task)
        status = generator.choice([*Status, 0x77, Status.GOOD, Status.GOOD])
        if status in (Status.BUSY, Status.TASK_SET_FULL):
            status = Status.GOOD
        data = generator.randbytes(generator.choice((0, 1, 4, 8, 36, 255, 1000)))
        sense = generator.randbytes(18) if generator.random() < 0.5 else b"\x70\0\x05" + bytes(15)
        return Result(status, data, sense if status == Status.CHECK_CONDITION else b"")

    breaker.patch.setattr(TargetDevice, "execute", execute)
    checks = [check for check in CHECKS if check.area != "Data"]
    report = await validate(options_for(live, timeout_s=1.0), checks=checks)
    assert not internal_errors(report)
    assert report.conclusion is Conclusion.NOT_READY


@pytest.mark.slow
async def test_target_that_disappears_fails_one_check_and_skips_the_rest(live):
    def disconnect(check, result):
        if check.id == "register":
            live.app._portals.close()
            for connection in list(live.app.connections.open):
                connection.close("gone")

    report = await validate(
        options_for(live),
        checks=checks_of("inquiry", "register", "reserve"),
        on_progress=disconnect,
    )
    await live.until(lambda: not live.app.connections.open)
    register, reserve = (r for r in report.results if r.check.area in PR_AREAS)
    assert register.verdict is Verdict.FAIL
    assert (reserve.verdict, reserve.prevented) == (Verdict.SKIP, True)
    assert "no connection" in reserve.seen
    assert not internal_errors(report)


# One check


def check_that(run, **fields):
    async def function(cluster):
        outcome = run(cluster)
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, float):
            await asyncio.sleep(outcome)
        return outcome if isinstance(outcome, Passed) else "seen"

    importance = fields.pop("importance", Importance.REQUIRED)
    assert isinstance(importance, Importance)
    return Check(
        "x", "Device", "A title", "a proof", "a clause", importance, function, fix="repair"
    )


async def judge_one(live, check, **options_override):
    report = await validate(options_for(live, **options_override), checks=[check])
    return report.results[0]


@pytest.mark.slow
async def test_outcome_and_importance_determine_the_verdict(live):
    """Control characters from the target are escaped."""
    required, recommended = Importance.REQUIRED, Importance.RECOMMENDED
    for outcome, importance, verdict, texts in (
        (Failed("three", "four"), required, Verdict.FAIL, ("three", "four", "repair")),
        (Failed("three", "four", warns=True), required, Verdict.WARN, ("three", "four", "repair")),
        (Failed("3", "4", fix="count"), recommended, Verdict.WARN, ("3", "4", "count")),
        (Failed("3", "4"), Importance.INFORMATIONAL, Verdict.WARN, ("3", "4", "repair")),
        (Failed("\x1b[2J\n", "\x07"), required, Verdict.FAIL, (r"\x1b[2J\n", r"\x07", "repair")),
        (Passed("fast", {"p50_s": 0.1}), required, Verdict.PASS, ("fast", "", "")),
        (Skipped("not here"), required, Verdict.SKIP, ("not here", "", "")),
    ):
        check = check_that(lambda cluster, outcome=outcome: outcome, importance=importance)
        result = await judge_one(live, check)
        assert (result.verdict, result.seen, result.expected, result.fix) == (verdict, *texts)
        assert dict(result.figures) == getattr(outcome, "figures", {})
        assert not result.prevented


@pytest.mark.slow
async def test_a_check_has_a_time_limit(live):
    result = await judge_one(live, check_that(lambda cluster: 60.0), check_timeout_s=0.05)
    assert (result.verdict, result.seen) == (Verdict.FAIL, "timed out after 0.05 s")


async def test_an_exception_in_a_check_is_reported(live, caplog):
    live.allowed_error = "check x crashed"
    result = await judge_one(live, check_that(lambda cluster: ZeroDivisionError("0")))
    assert result.verdict is Verdict.FAIL
    assert result.seen == "internal error in the check (ZeroDivisionError: 0); please report this"
    assert "check x crashed" in caplog.text


# The clean-up


async def interrupt(live, check_id, *, times=1):
    """Cancel before a check runs. With `times` above 1, also cancel the clean-up."""

    def on_progress(check, result):
        task = asyncio.current_task()
        if result is None and check.id == check_id:
            assert task is not None
            task.cancel()
            for again in range(1, times):
                asyncio.get_running_loop().call_later(0.001 * again, task.cancel)

    return await validate(options_for(live), on_progress=on_progress)


@pytest.mark.exhaustive(after=5)
@pytest.mark.slow(after=2)
@pytest.mark.parametrize("times", [1, 3])
@pytest.mark.parametrize(
    "check_id", ["discovery", "login", "reserve", "preempt-paths", "loss", "simultaneous-failover"]
)
async def test_an_interrupted_validation_cleans_up(live, check_id, times):
    report = await interrupt(live, check_id, times=times)
    assert report.interrupted
    done = [check.id for check in CHECKS].index(check_id)
    after = report.results[done:-1]
    assert {(r.verdict, r.seen, r.prevented) for r in after} == {
        (Verdict.SKIP, "interrupted", True)
    }
    assert report.results[-1].check.id == "clean-up"
    assert report.results[-1].verdict is Verdict.PASS
    reservations = live.app._units["disk"].reservations
    assert (reservations.registrations, reservations.reservation) == ({}, None)
    assert report.target.size_bytes == (None if check_id in ("discovery", "login") else 4 << 20)


@pytest.mark.slow
async def test_an_interrupted_write_is_undone(live, tmp_path, monkeypatch):
    """Cancel during a check, while the scratch blocks are changed."""
    image = tmp_path / "disk.img"
    before = random.Random(2).randbytes(image.stat().st_size)
    image.write_bytes(before)
    real = Cluster.write_scratch

    async def write_and_stop(cluster, *arguments, **options_override):
        await real(cluster, *arguments, **options_override)
        task = asyncio.current_task()
        if not cluster.login_error and task is not None and task is running:
            assert image.read_bytes() != before
            task.cancel()

    monkeypatch.setattr(Cluster, "write_scratch", write_and_stop)
    running = asyncio.ensure_future(
        validate(options_for(live, allow_writes=True), checks=checks_of("shared-data"))
    )
    report = await running
    assert report.interrupted
    assert image.read_bytes() == before
    assert "scratch blocks restored" in report.results[-1].seen


@pytest.mark.slow
async def test_a_failed_clean_up_is_reported(live, breaker):
    """The target denies all logins, so a registration remains."""

    def on_progress(check, result):
        if check.id == "loss" and result is None:
            breaker.patch.setattr(Acl, "rule_for", lambda *_: None)

    report = await validate(
        options_for(live), checks=checks_of("register", "loss"), on_progress=on_progress
    )
    clean_up = report.results[-1]
    assert clean_up.verdict is Verdict.FAIL
    assert "login of node 1" in clean_up.seen
    assert "run validate again with the same initiator names" in clean_up.fix


@pytest.mark.slow
async def test_clean_up_does_not_retry_a_failed_restore(live, monkeypatch):
    """The clean-up has a time limit, so there is no second attempt."""
    attempts = []

    async def fails(cluster):
        attempts.append(cluster)
        raise Failed("other data", "what they held")

    def leave_changed(cluster):
        cluster.scratch_changed = True
        monkeypatch.setattr(Cluster, "restore_scratch", fails)
        return "seen"

    report = await validate(options_for(live), checks=[check_that(leave_changed)])
    check, clean_up = report.results
    assert (check.verdict, clean_up.verdict) == (Verdict.FAIL, Verdict.FAIL)
    assert "scratch blocks: other data" in clean_up.seen
    # After the check, after its failure, and in the clean-up
    assert len(attempts) == 3


# Reaching the portal


@pytest.mark.usefixtures("no_name_server")
async def test_reach_succeeds_only_if_the_portal_listens():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        await _reach(Portal("127.0.0.1", port), 5)
    with pytest.raises(ConnectionLost, match=f"127.0.0.1:{port}: Connection refused"):
        await _reach(Portal("127.0.0.1", port), 5)
    with pytest.raises(ConnectionLost, match=r"nobody\.invalid:1: .*not known"):
        await _reach(Portal("nobody.invalid", 1), 5)


async def test_reach_reports_a_timeout(monkeypatch):
    async def never(host, port):
        raise TimeoutError

    monkeypatch.setattr("asyncio.open_connection", never)
    with pytest.raises(ConnectionLost, match="connection timed out after 5 s"):
        await _reach(Portal("127.0.0.1", 3260), 5)
