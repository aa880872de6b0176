"""The conclusion of a report follows from its results."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from pyiscsi_target.validate import CHECKS, CheckResult, Conclusion, Importance, Report, Verdict
from pyiscsi_target.validate.report import TargetFacts

REQUIRED = next(check for check in CHECKS if check.importance is Importance.REQUIRED)
RECOMMENDED = next(check for check in CHECKS if check.importance is Importance.RECOMMENDED)
WRITING = next(check for check in CHECKS if check.id == "failover-data")

PASSED = CheckResult(REQUIRED, Verdict.PASS, "correct")
FAILED = CheckResult(REQUIRED, Verdict.FAIL, "wrong", "correct")
WARNED = CheckResult(RECOMMENDED, Verdict.WARN, "unusual", "correct")
NOT_OFFERED = CheckResult(REQUIRED, Verdict.SKIP, "not offered")
PREVENTED = CheckResult(REQUIRED, Verdict.SKIP, "in use", prevented=True)
PREVENTED_EXTRA = CheckResult(RECOMMENDED, Verdict.SKIP, "in use", prevented=True)


def report(*results, interrupted=False):
    return Report(
        TargetFacts("iqn.2026-11.lab.example:x", "127.0.0.1:3260"),
        (),
        results,
        datetime(2026, 11, 1, tzinfo=UTC),
        1.5,
        writes_allowed=False,
        interrupted=interrupted,
    )


@pytest.mark.parametrize(
    ("results", "conclusion", "headline"),
    [
        (
            (PASSED, WARNED, NOT_OFFERED, PREVENTED_EXTRA),
            Conclusion.READY,
            "READY for a cluster: no check failed (1 passed, 1 warning, 2 skipped)",
        ),
        (
            (PASSED, FAILED, PREVENTED),
            Conclusion.NOT_READY,
            "NOT READY for a cluster: 1 check failed (1 passed, 0 warnings, 1 skipped)",
        ),
        (
            (FAILED, FAILED),
            Conclusion.NOT_READY,
            "NOT READY for a cluster: 2 checks failed (0 passed, 0 warnings, 0 skipped)",
        ),
        (
            (PASSED, PREVENTED),
            Conclusion.UNPROVEN,
            "UNPROVEN: 1 required check could not be run (1 passed, 0 warnings, 1 skipped)",
        ),
    ],
    ids=["ready", "one failed", "two failed", "unproven"],
)
def test_results_determine_the_conclusion_and_the_headline(results, conclusion, headline):
    summary = report(*results)
    assert summary.conclusion is conclusion
    assert summary.headline == headline


def test_an_interrupted_validation_is_unproven():
    summary = report(PASSED, interrupted=True)
    assert summary.conclusion is Conclusion.UNPROVEN
    assert summary.headline.startswith("UNPROVEN: the validation was interrupted")
    assert replace(summary, results=[FAILED]).conclusion is Conclusion.NOT_READY


def test_every_verdict_is_counted():
    assert report(PASSED, PASSED, WARNED).counts == {
        Verdict.PASS: 2,
        Verdict.FAIL: 0,
        Verdict.WARN: 1,
        Verdict.SKIP: 0,
    }


@pytest.mark.parametrize(
    ("writes_allowed", "result", "ending"),
    [
        (False, PASSED, ", but writes were not"),
        (False, replace(FAILED, check=WRITING), ", but writes were not"),  # its login failed
        (True, replace(PREVENTED, check=WRITING), " in part, but writes were not"),
        (True, replace(PASSED, check=WRITING), ", including writes"),
    ],
)
def test_headline_names_the_lun_and_whether_writes_were_tested(writes_allowed, result, ending):
    target = replace(report().target, lun=3, disks=(3,))
    summary = replace(report(PASSED, result), target=target, writes_allowed=writes_allowed)
    assert summary.headline.endswith(f"LUN 3 was tested{ending}")
