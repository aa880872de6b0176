"""The guide's chapters work in order, and show the output that the commands print."""

import sys
from itertools import pairwise

import pytest

from tests.docs.guide.chapters import CHAPTERS, DOCS, comparable, excerpt
from tests.support.system.capabilities import NAMESPACES, needs
from tests.support.system.process import run_tool, tool

TIMEOUT_S = 900


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
@needs(NAMESPACES)
def test_chapters_run_on_one_lab_and_show_the_real_output(monkeypatch):
    tool("qemu-io")
    tool("ip")
    monkeypatch.chdir(DOCS.parent)
    run_tool([sys.executable, "-m", "tests.docs.guide"], timeout_s=TIMEOUT_S)


def test_each_chapter_ends_with_a_link_to_the_next():
    assert CHAPTERS
    for chapter, following in pairwise(CHAPTERS):
        assert (DOCS / chapter).read_text(encoding="utf-8").endswith(f"]({following}).\n")


@pytest.mark.parametrize(
    ("shown", "printed", "is_same"),
    [
        ("data  3.1 MiB  -", "data  12 KiB  <0.1 ms", True),
        ("backups/2026-12-24T14-30-00Z", "backups/2027-01-02T03-00-09Z", True),
        ("data  node1", "data  node2", False),
        ("as LUN 2", "as LUN 3", False),
        ("192.168.1.11", "192.168.1.12", False),
        ("Saved.", "A new warning.\nSaved.", False),
        ("...\nREADY", "PASS\nREADY", True),
        ("...\nREADY", "READY\nNOT READY", False),
        ("Disk\n...", "Disk\nEvents", True),
    ],
)
def test_only_times_sizes_and_omitted_lines_may_differ(shown, printed, is_same):
    assert (comparable(excerpt(printed, shown)) == comparable(f"{shown}\n")) == is_same
