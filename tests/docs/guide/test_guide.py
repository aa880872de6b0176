"""The guide works in order and shows the real output, and the later pages work on its lab."""

import os
import re
import sys
from itertools import pairwise

import pytest

from tests.docs.guide.chapters import (
    BLOCKS,
    CHAPTERS,
    DOCS,
    TEXTS,
    WIDTH,
    comparable,
    excerpt,
)
from tests.docs.guide.later import LATER_PAGES
from tests.support.system.capabilities import NAMESPACES
from tests.support.system.process import run_tool, tool

TIMEOUT_S = 900
# These share the guide's test, so that no second worker of CI waits for the lab.
RISKIEST_PAGES = (
    "how-to/chap-secrets.md",
    "how-to/emergencies.md#Recovering from a lost server",
    "how-to/manage-disks.md",
)
WIDE_TABLE = f"Disk  {'WWN':{WIDTH}}Owner\ndata  {'3A':{WIDTH}}node1"


def follow(*arguments):
    command = [sys.executable, "-m", "tests.docs.guide", *arguments]
    run_tool(command, timeout_s=TIMEOUT_S, env={"PYTHONPATH": str(DOCS.parent)})


@pytest.fixture(scope="session")
def finished_lab(tmp_path_factory):
    """The lab's directory. The first process to need it follows the guide, and compares output."""
    NAMESPACES.require()
    import fcntl  # Windows has none

    for name in ("ip", "openssl", "qemu-io", "rsync"):
        tool(name)
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    lab = shared / "finished-lab"
    with lab.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not lab.exists():
            follow("--save", lab)
    return lab


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
def test_guide_shows_the_real_output_and_its_lab_survives_the_riskiest_pages(finished_lab):
    follow("--load", finished_lab, *RISKIEST_PAGES)


@pytest.mark.exhaustive
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("page", [page for page in LATER_PAGES if page not in RISKIEST_PAGES])
def test_node_keeps_its_disks_after_each_other_page(finished_lab, page):
    follow("--load", finished_lab, page)


def test_no_block_of_the_guide_scrolls_sideways():
    blocks = "".join(text for chapter in CHAPTERS for _, text in BLOCKS[chapter])
    assert [line for line in blocks.splitlines() if len(line) > WIDTH] == []


def test_notes_to_skip_a_section_directly_follow_its_heading():
    guide = "".join(TEXTS[chapter] for chapter in CHAPTERS)
    notes = re.findall(r"^#+ .+\n\n\*.+, skip this section\.\*\n\n", guide, re.MULTILINE)
    assert len(notes) == guide.count("skip this section") > 0


def test_each_chapter_ends_with_a_link_to_the_next():
    assert CHAPTERS
    for chapter, following in pairwise(CHAPTERS):
        assert TEXTS[chapter].endswith(f"]({following}).\n")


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
        ("A long\n    line.\n...", "A long line.\nSaved.", True),
        ("Disk  Owner\ndata  node1", WIDE_TABLE, True),
        ("Disk  Owner\ndata  node2", WIDE_TABLE, False),
        ("Disk  Owner\ndata  node1", "Disk  WWN  Owner\ndata  3A   node1", False),
    ],
)
def test_only_times_sizes_and_omitted_lines_may_differ(shown, printed, is_same):
    assert (comparable(excerpt(printed, shown)) == comparable(f"{shown}\n")) == is_same
