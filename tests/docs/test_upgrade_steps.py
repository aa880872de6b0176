"""A reader can tell which upgrade steps apply, and the changelog stays short."""

import re
from pathlib import Path

from pyiscsi_target.version import NEXT

ROOT = Path(__file__).parents[2]
ROW_OF_THREE_CELLS = re.compile(r"^\| (\S+) \| .+ \| .+ \|$", re.MULTILINE)


def test_no_step_names_the_version_that_every_build_precedes():
    page = "docs/reference/compatibility.md"
    versions = ROW_OF_THREE_CELLS.findall((ROOT / page).read_text(encoding="utf-8"))
    assert "dev1771" in versions
    assert NEXT not in versions


def test_newest_release_has_fewer_than_70_lines_in_the_changelog():
    _, newest, *_ = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")
    assert len(newest.splitlines()) < 70
