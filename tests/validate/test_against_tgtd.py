"""Validate tgtd, and compare the verdicts with those that tests/scoreboard.py has published."""

import os
import re

import pytest

from pyiscsi_target.client import Portal, TargetUrl
from pyiscsi_target.validate import Conclusion, Options, Verdict, validate
from tests.scoreboard import DETAILS_PAGE, SUMMARY_PAGE
from tests.support.frontends.validation import QUICK
from tests.support.servers.server import TARGET
from tests.support.servers.tgtd import tgtd

SIZE_BYTES = 64 << 20
# | title | `id` | this target | tgtd | Linux |
ROW = re.compile(r"^\|[^|]+\| `(?P<id>[\w-]+)` +\|[^|]+\|\W+(?P<tgtd>\w+)\W+\|[^|]+\|$", re.M)


def documented(page):
    """Read the verdicts on tgtd, which are listed for the checks on which the targets differ."""
    return {row["id"]: row["tgtd"].lower() for row in ROW.finditer(page)}


@pytest.mark.slow
async def test_verdicts_for_tgtd_match_the_documentation(tmp_path):
    image = tmp_path / "shared.img"
    image.touch()
    os.truncate(image, SIZE_BYTES)
    with tgtd([image]) as server:
        url = TargetUrl(Portal(*server.address), TARGET)
        report = await validate(Options(url, allow_writes=True, **{**QUICK, "idle": False}))
    assert report.conclusion is Conclusion.NOT_READY
    assert report.results[-1].verdict is Verdict.PASS
    assert not any(image.read_bytes()), "the scratch blocks are as they were"
    seen = {result.check.id: result.verdict.value for result in report.results}
    listed = documented(DETAILS_PAGE.read_text(encoding="utf-8"))
    assert {check: seen[check] for check in listed} == listed
    assert {seen[check] for check in seen.keys() - listed} == {"pass", "skip"}
    for page in (SUMMARY_PAGE, DETAILS_PAGE):
        assert report.headline.partition(";")[0] in page.read_text(encoding="utf-8")
