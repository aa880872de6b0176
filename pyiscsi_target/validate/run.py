"""Run a validation: all checks in order, then the cleanup.

Every check has a timeout and produces a verdict, however the target behaves. The cleanup always
runs, even after Ctrl-C, and removes the nodes' registrations.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from ..client import ClientError, ConnectionLost, Portal
from ..client.answers import inquiry_length
from ..client.connection import reason_of
from ..util.sizes import format_number
from . import requests
from .check import Check, Importance
from .checks import CHECKS
from .checks.cleanup import clean_up
from .cluster import Cluster
from .gates import free_disk
from .options import Options
from .outcome import Failed, Passed, Skipped
from .report import CheckResult, NexusFacts, NodeFacts, Report, TargetFacts, Verdict
from .vpd import SERIAL_NUMBER, read_page
from .wording import describe_keys, field_text, printable

_SEEN_MAXIMUM = 2000  # characters
# The advice for an error in a gate (a check's setup step), where the check's advice does not apply.
_GATE_FIX = "check the target's log, its disk and the network"

_log = logging.getLogger(__name__)

Progress = Callable[[Check, CheckResult | None], None]


async def validate(
    options: Options,
    *,
    checks: Sequence[Check] = CHECKS,
    on_progress: Progress = lambda check, result: None,
) -> Report:
    """Run the checks against a target, and clean up.

    `on_progress` is called with None before each check, and with the result after it. The
    `clean-up` check always runs last, whether or not it is in `checks`. If the task is cancelled,
    the validation cleans up and returns a report with `interrupted` set. If the target denies every
    node's login, it stops and sets `refused`. Raises ConnectionLost if the portal is unreachable.
    """
    await _reach(options.url.portal, options.timeout_s)
    checks = [check for check in checks if check is not clean_up]
    cluster = Cluster(options)
    started_at, started_s = datetime.now(UTC), time.monotonic()
    results: list[CheckResult] = []
    interrupted = False
    try:
        for check in checks:
            on_progress(check, None)
            results.append(await _run(check, cluster))
            on_progress(check, results[-1])
            if cluster.refused:
                break
        target = await _identify(cluster)
    except asyncio.CancelledError:
        interrupted = True
        target = _target_facts(cluster)
        _ignore_cancellation()
    if not cluster.refused:
        left = checks[len(results) :]
        results += [
            CheckResult(skipped_check, Verdict.SKIP, "interrupted", prevented=True)
            for skipped_check in left
        ]
    on_progress(clean_up, None)
    results.append(await _run_clean_up(cluster))
    on_progress(results[-1].check, results[-1])
    return Report(
        target=target,
        nodes=[
            NodeFacts(
                node.number,
                node.initiator_name,
                tuple(
                    NexusFacts(str(nexus.portal), nexus.initiator.isid.hex())
                    for nexus in node.nexuses
                ),
            )
            for node in cluster.nodes
        ],
        results=results,
        started_at=started_at,
        duration_s=time.monotonic() - started_s,
        writes_allowed=options.allow_writes,
        interrupted=interrupted,
        refused=printable(cluster.refused, limit=_SEEN_MAXIMUM),
    )


async def _reach(portal: Portal, timeout_s: float) -> None:
    """Check that the portal accepts TCP connections. Raises ConnectionLost."""
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(portal.host, portal.port)
    except TimeoutError:
        raise ConnectionLost(
            portal, f"connection timed out after {format_number(timeout_s)} s"
        ) from None
    except OSError as error:
        raise ConnectionLost(portal, reason_of(error)) from None
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


def _ignore_cancellation() -> None:
    """Uncancel the current task, so that it can still clean up and return the report."""
    task = asyncio.current_task()
    if task is not None:
        task.uncancel()


# One check


async def _run(check: Check, cluster: Cluster) -> CheckResult:
    started_s = time.monotonic()
    result = await _result_of(check, cluster)
    if result.verdict is Verdict.FAIL and free_disk in check.gates:
        result = await _skip_if_others_registered(result, cluster)
    return replace(
        result,
        seen=printable(result.seen, limit=_SEEN_MAXIMUM),
        expected=printable(result.expected, limit=_SEEN_MAXIMUM),
        duration_s=time.monotonic() - started_s,
    )


async def _result_of(check: Check, cluster: Cluster) -> CheckResult:
    """Run the gates and the check, and turn every exception into a result."""
    fix = _GATE_FIX
    try:
        async with asyncio.timeout(cluster.options.check_timeout_s):
            for gate in check.gates:
                await gate(cluster)
            fix = check.fix
            outcome = await check.run(cluster)
            await _restore_scratch(cluster)
    except Skipped as skipped:
        return CheckResult(check, Verdict.SKIP, skipped.reason, prevented=skipped.prevented)
    except Failed as failure:
        # The clean-up check has already tried to restore the scratch blocks, and has its own
        # timeout.
        if check is not clean_up:
            await _try_to_restore_scratch(cluster)
        return _failed(check, failure, fix)
    except (ClientError, TimeoutError) as error:
        cluster.drop_all()
        for nexus in cluster.nexuses():
            # A login has failed, so give login advice instead of the check's own.
            if nexus.login_failure is error:
                fix = cluster.login_advice(nexus.login_failure)
        seen = str(error) or f"timed out after {format_number(cluster.options.check_timeout_s)} s"
        return _failed(check, Failed(seen, "a response to every command"), fix)
    except Exception as error:
        _log.exception("check %s crashed", check.id)
        cluster.drop_all()
        seen = f"internal error in the check ({type(error).__name__}: {error}); please report this"
        return _failed(check, Failed(seen, "a response that the validator can parse"), fix)
    if isinstance(outcome, str):
        outcome = Passed(outcome)
    return CheckResult(check, Verdict.PASS, outcome.seen, figures=outcome.figures)


def _failed(check: Check, failure: Failed, default_fix: str) -> CheckResult:
    required = check.importance is Importance.REQUIRED and not failure.warns
    return CheckResult(
        check,
        Verdict.FAIL if required else Verdict.WARN,
        failure.seen,
        failure.expected,
        failure.fix or default_fix,
    )


async def _restore_scratch(cluster: Cluster) -> None:
    """Restore the scratch blocks after each check that changed them, not only at the end."""
    if cluster.scratch_changed:
        # Remove any reservation first, because it may block writes even from node 1.
        await free_disk(cluster)
        await cluster.restore_scratch()


async def _try_to_restore_scratch(cluster: Cluster) -> None:
    try:
        async with asyncio.timeout(cluster.options.check_timeout_s):
            await _restore_scratch(cluster)
    except ClientError, TimeoutError, Failed, Skipped:
        _log.debug("the clean-up will restore the scratch blocks", exc_info=True)


async def _skip_if_others_registered(result: CheckResult, cluster: Cluster) -> CheckResult:
    """Turn a failure into a skip if another initiator has registered in the meantime."""
    try:
        others = await cluster.foreign_keys() if cluster.first.connected else []
    except ClientError, Failed:
        return result
    if not others:
        return result
    cluster.in_use = f"other initiators registered during the validation: {describe_keys(others)}"
    return replace(
        result, verdict=Verdict.SKIP, seen=cluster.in_use, expected="", fix="", prevented=True
    )


# Cleanup


async def _run_clean_up(cluster: Cluster) -> CheckResult:
    """Run the cleanup to completion, even if the validation is cancelled again."""
    cleaning = asyncio.ensure_future(_run(clean_up, cluster))
    while True:
        try:
            return await asyncio.shield(cleaning)
        except asyncio.CancelledError:
            if cleaning.cancelled():
                raise
            _ignore_cancellation()


# Target information for the report header


def _target_facts(cluster: Cluster) -> TargetFacts:
    """Return what is already known about the target, without sending commands."""
    url, disk = cluster.options.url, cluster.found_disk
    return TargetFacts(
        url.target,
        str(url.portal),
        portals=tuple(map(str, cluster.portals)),
        lun=cluster.first.lun if disk is not None else None,
        disks=tuple(cluster.disks),
        block_size=disk.block_size if disk is not None else None,
        size_bytes=disk.block_size * disk.block_count if disk is not None else None,
    )


async def _identify(cluster: Cluster) -> TargetFacts:
    """Return the target facts, including vendor, product, revision and serial number."""
    facts = _target_facts(cluster)
    if cluster.found_disk is None:
        return facts
    try:
        data = (await cluster.first.good(requests.inquiry())).data
        inquiry_length(data)
        vendor, product, revision = map(field_text, (data[8:16], data[16:32], data[32:36]))
        facts = replace(facts, vendor=vendor, product=product, revision=revision)
        return replace(facts, serial=field_text(await read_page(cluster.first, SERIAL_NUMBER)))
    except ClientError, Failed:
        return facts
