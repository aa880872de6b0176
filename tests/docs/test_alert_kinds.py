"""The reference explains every kind of alert, under its level."""

import re
from pathlib import Path

import pytest

from pyiscsi_target.admin.monitoring.alerts.alert import CRITICAL, KINDS, WARNING

PAGE = Path(__file__).parents[2] / "docs/reference/alerts.md"
ROW_WITH_SENTENCE = re.compile(r"^\| `(\w+)` \| [A-Z`].+\. \|$", re.MULTILINE)


@pytest.mark.parametrize(
    ("heading", "level"), [("Critical alerts", CRITICAL), ("Warnings", WARNING)]
)
def test_every_kind_has_a_sentence(heading, level):
    _, _, rest = PAGE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")
    section, _, _ = rest.partition("\n## ")
    kinds = [name for name, kind in KINDS.items() if kind.level == level]
    assert ROW_WITH_SENTENCE.findall(section) == sorted(kinds)
