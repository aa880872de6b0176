"""The text report, on a terminal and elsewhere."""

import io
import re
from dataclasses import replace

from rich.console import Console

from pyiscsi_target.validate import CHECKS, CheckResult, Verdict
from pyiscsi_target.validate.reports.text import print_report
from tests.support.frontends.reports import RESULTS, report


def printed(*, terminal, width=120, verbose=False, results=RESULTS):
    stream = io.StringIO()
    console = Console(file=stream, force_terminal=terminal, width=width, color_system=None)
    print_report(replace(report(), results=results), console, verbose=verbose)
    return stream.getvalue()


def test_output_without_a_terminal_is_plain_lines():
    assert printed(terminal=False).splitlines() == [
        "target: iqn.2026-11.lab.example:cluster",
        "portals: 127.0.0.1:3260, [::1]:3260",
        "disk: LUN 0, LAB <script>alert(1)</script>\\x1b[2J{style}[bold] 0001, serial 0815",
        "size: 1073741824 bytes in blocks of 512",
        "nodes: iqn.2026-11.lab.example:node-1",
        "writes: allowed, on two scratch blocks",
        "",
        "Data",
        "  PASS  Read latency is acceptable: serial <script>alert(1)</script>\\x1b[2J{style}[bold]",
        "",
        "Preemption",
        "  FAIL  A preempted node cannot write: node 2: WRITE of zero blocks: GOOD <b>&amp;",
        "        expected: RESERVATION CONFLICT",
        "        fix: do not use it",
        "        see: SPC-5 clause 5.14.11.4",
        "",
        "Device",
        "  WARN  The disk supports force unit access (FUA): DPOFUA=0",
        "        expected: DPOFUA=1",
        "        see: SBC-4, Mode parameter header",
        "",
        "Reservations",
        "  SKIP  A node reserves the disk, and every node sees the owner: the disk is in use",
        "NOT READY for a cluster: 1 check failed (1 passed, 1 warning, 1 skipped); LUN 0 was tested"
        " in part, but writes were not",
    ]


def test_a_terminal_gets_a_summary_with_the_problems_in_full():
    lines = printed(terminal=True, width=200).splitlines()
    assert "nodes: iqn.2026-11.lab.example:node-1" in lines
    assert lines[6:-1] == [
        "PASS  Data          1 passed",
        "FAIL  Preemption    1 failed",
        "WARN  Device        1 warned",
        "SKIP  Reservations  1 skipped",
        "1 skipped: the disk is in use",
        "WARN  The disk supports force unit access (FUA): DPOFUA=0",
        "      expected: DPOFUA=1",
        "      see: SBC-4, Mode parameter header",
        "FAIL  A preempted node cannot write: node 2: WRITE of zero blocks: GOOD <b>&amp;",
        "      expected: RESERVATION CONFLICT",
        "      fix: do not use it",
        "      see: SPC-5 clause 5.14.11.4",
    ]
    assert lines[-1].startswith("NOT READY")


def test_an_area_has_not_passed_if_a_required_check_could_not_run():
    prevented = RESULTS[-1]
    passed = replace(prevented, verdict=Verdict.PASS)
    text = printed(terminal=True, results=[passed, prevented])
    assert "SKIP  Reservations  1 passed, 1 skipped" in text


def test_a_success_fits_on_one_screen_with_many_reasons_to_skip():
    results = [CheckResult(check, Verdict.PASS, "good") for check in CHECKS]
    for index in range(16):
        results[index] = CheckResult(CHECKS[index], Verdict.SKIP, f"reason {index % 8}")
    lines = printed(terminal=True, width=100, results=results).splitlines()
    assert "2 skipped: reason 7" in lines
    assert len(lines) <= 22  # of 24, with the command and the next prompt
    assert max(map(len, lines)) <= 100


def test_a_verbose_terminal_gets_tables_and_the_verdict_last():
    lines = printed(terminal=True, verbose=True).splitlines()
    assert lines[-1].startswith("NOT READY for a cluster: 1 check failed (1 passed, 1 warning")
    text = "\n".join(lines)
    assert "Preemption" in text
    assert re.search(r"│ FAIL │ A preempted node cannot .*│ node 2: WRITE of zero blocks", text)
    assert "expected: RESERVATION CONFLICT" in text


def test_text_of_the_target_is_escaped():
    skipped = replace(RESULTS[0], verdict=Verdict.SKIP)
    for terminal, verbose in ((True, True), (True, False), (False, False)):
        text = printed(terminal=terminal, width=200, verbose=verbose, results=[skipped])
        assert "\x1b[2J" not in text
        assert "{style}[bold]" in text, "it is shown as it is"
