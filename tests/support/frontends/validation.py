"""Fast validations of a running server, with some or all checks."""

from collections.abc import Callable, Sequence
from typing import Any

from pyiscsi_target.client import Portal, TargetUrl
from pyiscsi_target.validate import (
    CHECKS,
    Check,
    CheckResult,
    Importance,
    Options,
    Report,
    Verdict,
    validate,
)
from tests.support.servers.broken_target import Breaker
from tests.support.servers.live import Live
from tests.support.servers.server import TARGET

QUICK: dict[str, Any] = {
    "challenge_wait_s": 0.02,
    "settle_s": 0.01,
    "rounds": 3,
    "latency_samples": 20,
    "timeout_s": 20.0,
    "idle": True,
}

# The ID of a check, and a function that makes it fail.
Breakage = tuple[str, Callable[[Breaker], None]]


def options_for(live: Live, *, lun: int | None = None, **more: Any) -> Options:
    """Return fast options for the server's first portal."""
    return Options(TargetUrl(Portal(*live.address()), TARGET, lun), **{**QUICK, **more})


def checks_of(*ids: str) -> list[Check]:
    """Return checks by ID, in their order, with discovery first, which finds the portals."""
    wanted = {"discovery", *ids}
    chosen = [check for check in CHECKS if check.id in wanted]
    assert len(chosen) == len(wanted), wanted
    return chosen


async def run(live: Live, *ids: str, **more: Any) -> Report:
    """Run some checks."""
    return await validate(options_for(live, **more), checks=checks_of(*ids))


async def judge(live: Live, check_id: str, **more: Any) -> CheckResult:
    """Run one check, and return its result."""
    report = await run(live, check_id, **more)
    (result,) = (r for r in report.results if r.check.id == check_id)
    return result


async def assert_fails(
    live: Live, breaker: Breaker, breakage: Breakage, **more: Any
) -> CheckResult:
    """Check that a broken server fails the check, with a reason."""
    check_id, break_it = breakage
    break_it(breaker)
    result = await judge(live, check_id, **more)
    required = result.check.importance is Importance.REQUIRED
    assert result.verdict in ((Verdict.FAIL,) if required else (Verdict.WARN,)), result
    assert result.expected
    assert "internal error in the check" not in result.seen
    return result


def names(breakages: Sequence[Breakage]) -> list[str]:
    """Return test IDs for breakages."""
    return [f"{check_id}-{number}" for number, (check_id, _) in enumerate(breakages)]
