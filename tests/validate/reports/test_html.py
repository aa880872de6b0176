"""The HTML report is a single well-formed file, and escapes all text of the target."""

import re
from html.parser import HTMLParser

import pytest

from pyiscsi_target.validate.reports.html import Markup, as_html, fill
from tests.support.frontends.reports import report

VOID = {"meta", "br", "col"}


class Page(HTMLParser):
    """Checks that every element is closed, and collects the visible text."""

    def __init__(self, text):
        super().__init__()
        self.open: list[str] = []
        self.tags: list[str] = []
        self.ids: list[str] = []
        self.links: list[str] = []
        self.words: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        values = dict(attrs)
        self.ids += [values["id"] or ""] if "id" in values else []
        self.links += [values["href"] or ""] if "href" in values else []
        assert not {"src", "onload", "onclick"} & values.keys()
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if self.open[-1:] != ["style"]:
            self.words.append(data)


@pytest.fixture
def page():
    return Page(as_html(report()))


def test_html_is_well_formed(page):
    assert page.open == []
    assert page.tags.count("tr") == 4 + 4, "a row for each check, and the heads of four tables"


def test_html_is_self_contained(page):
    assert not {"script", "link", "img", "iframe", "object"} & {*page.tags}
    assert all(link.startswith("#") for link in page.links)
    text = as_html(report())
    assert "url(" not in text
    assert "default-src 'none'" in text


def test_html_shows_the_verdict_the_disk_and_the_failures(page):
    words = " ".join(" ".join(page.words).split())
    for part in (
        "Not ready for a cluster",
        "1 check failed (1 passed, 1 warning, 1 skipped)",
        "LUN 0: LAB <script>alert(1)</script>\\x1b[2J{style}[bold] 0001",
        "1,073,741,824 bytes in blocks of 512",
        "iqn.2026-11.lab.example:node-1 (1 session)",
        "node 2: WRITE of zero blocks: GOOD <b>&amp;",
        "expected RESERVATION CONFLICT",
        "fix do not use it",
        "required, SPC-5 clause 5.14.11.4, Windows: Validate Disk Failover",
    ):
        assert part in words, part


def test_failures_are_listed_first_and_link_to_their_rows(page):
    assert page.links == ["#preempt-fences", "#dpofua"]
    assert {link[1:] for link in page.links} <= {*page.ids}
    assert len({*page.ids}) == len(page.ids)


def test_html_has_light_dark_and_print_styles():
    text = as_html(report())
    assert "prefers-color-scheme: dark" in text
    assert "@media print" in text
    assert 'name="color-scheme" content="light dark"' in text
    named = set(re.findall(r"var\((--[a-z-]+)\)", text))
    for block in re.findall(r":root \{(.*?)\}", text, re.DOTALL)[:2]:
        assert named == set(re.findall(r"(--[a-z-]+):", block)), "every colour in both schemes"


def test_values_are_escaped_and_markup_is_not():
    assert fill("<p>{a}{b}</p>", a="<&\x07>", b=Markup("<br>")) == "<p>&lt;&amp;\\x07&gt;<br></p>"
    assert fill("{a}", a="{b}") == "{b}", "a value is no template"


def test_report_without_a_disk_omits_the_serial_number():
    page = Page(as_html(report(disk=False)))
    assert "Serial number" not in " ".join(page.words)
