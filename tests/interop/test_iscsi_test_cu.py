"""libiscsi's conformance suites (iscsi-test-cu): none fails, and only the listed tests skip.

The program counts a skipped test as passed and only prints [SKIPPED]. iscsi_test_cu_skips.toml
lists the allowed skips with their reasons. A listed test that no longer skips also fails.
"""

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers.server import Setup, serving
from tests.support.storage.images import MIB
from tests.support.system.process import run_tool

pytestmark = pytest.mark.timeout(600)

LISTED = tomllib.loads(Path(__file__).with_name("iscsi_test_cu_skips.toml").read_text("utf-8"))
FAMILY = "ALL"


# Output after the verdict comes from the next suite's setup, and belongs to no test.
VERDICT = re.compile(r"(?m)(?<![\]\w])(passed|FAILED)(?=$| {4}\[)")


@dataclass
class Outcome:
    """What one test of a suite printed."""

    lines: list[str] = field(default_factory=list)

    @property
    def text(self):
        return "\n".join(self.lines)

    @property
    def verdict(self):
        """`passed`, `FAILED`, or empty if the suite crashed in this test."""
        found = VERDICT.search(self.text)
        return found[1] if found else ""

    @property
    def skips(self):
        return re.findall(r"\[SKIPPED\] *(.*)", VERDICT.split(self.text)[0])


@dataclass
class Report:
    """A run of the suites: outcomes by `Suite.Test`."""

    outcomes: dict[str, Outcome]
    output: str


def parse(output):
    outcomes: dict[str, Outcome] = {}
    suite, current = "", Outcome()
    for line in output.split("Run Summary:")[0].splitlines():
        if match := re.match(r"Suite: (\S+)", line):
            suite = match[1]
        elif match := re.match(r"  Test: (\S+) \.\.\.(.*)", line):
            current = outcomes.setdefault(f"{suite}.{match[1]}", Outcome())
            current.lines.append(match[2])
        else:
            current.lines.append(line)
    return outcomes


def known_tests(family):
    listed = run_tool(["iscsi-test-cu", "--list"]).stdout.split()
    return [name.split(".", 1)[1] for name in listed if re.match(rf"{family}\.\w+\.", name)]


def run_suites(urls, tests=FAMILY):
    command = ["iscsi-test-cu", "--dataloss", "--allow-sanitize", "--fail", "--verbose"]
    done = run_tool([*command, "--test", tests, *urls], timeout_s=500, check=False)
    return Report(parse(done.stdout), done.stdout + done.stderr)


# Logical blocks per physical block matter to some suites: one skips them, one misreads them.
DISKS: dict[str, dict[str, Any]] = {
    "thin-512": {"physical_block_size": 512},
    "thin-512-in-4096": {"physical_block_size": 4096},
    "thin-4096-header-digest": {"block_size": 4096},
    "full-512-write-through": {"thin": False, "write_cache": False, "physical_block_size": 512},
    "removable": {"physical_block_size": 512, "removable": True},
}
TARGETS = {"thin-4096-header-digest": {"header_digest": "required"}}
URL_OPTIONS = {"thin-4096-header-digest": "?header_digest=crc32c"}


def run_all_suites(kind, directory):
    """Run with two portals, because the multipath suite needs two paths to the disk."""
    disk = {"path": directory / "disk.img", "size": 64 * MIB, **DISKS[kind]}
    portals = ("127.0.0.1:0", "127.0.0.2:0")
    setup = Setup({"disk": disk}, target=TARGETS.get(kind, {}), portals=portals)
    with serving(setup, directory) as server:
        options = URL_OPTIONS.get(kind, "")
        return run_suites([server.url(portal=portal) + options for portal in (0, 1)])


def listed(section, kind):
    """Map each test that a section lists for this kind of disk to its allowed messages."""
    found: dict[str, list[str]] = {}
    for entry in LISTED[section]:
        if kind not in entry.get("only_on", [kind]):
            continue
        for test in known_tests(FAMILY):
            if test in entry["tests"] or test.split(".")[0] in entry["tests"]:
                found.setdefault(test, []).extend(entry["says"])
    return found


def assert_as_listed(printed, allowed):
    unlisted = {
        name: lines
        for name, lines in printed.items()
        if not all(any(part in line for part in allowed.get(name, ())) for line in lines)
    }
    assert not unlisted
    assert sorted(printed) == sorted(allowed), "a listed test did not do what the list says"


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("kind", DISKS)
def test_all_suites_pass_except_the_listed_tests(tmp_path, kind):
    report = run_all_suites(kind, tmp_path)
    assert "Run Summary:" in report.output, report.output[-2000:]
    assert sorted(report.outcomes) == sorted(known_tests(FAMILY))
    failed = {name: [o.text] for name, o in report.outcomes.items() if o.verdict != "passed"}
    assert_as_listed(failed, listed("wrong", kind))
    skipped = {name: o.skips for name, o in report.outcomes.items() if o.skips}
    assert_as_listed(skipped, listed("skip", kind))


def test_skip_list_has_real_tests_and_reasons():
    names = {*known_tests(FAMILY), *(test.split(".")[0] for test in known_tests(FAMILY))}
    for entry in [*LISTED["skip"], *LISTED["wrong"]]:
        assert entry["reason"]
        assert set(entry["tests"]) <= names
        assert set(entry.get("only_on", ())) <= set(DISKS)
    for entry in LISTED["wrong"]:  # it must pass on the other disks, or on none
        assert set(entry["only_on"]) < set(DISKS) or entry["passes_nowhere"]


@pytest.fixture
def read_only_server(tmp_path):
    image = tmp_path / "disk.img"
    image.write_bytes(bytes(16 * MIB))
    setup = Setup({"disk": {"path": image, "read_only": True}})
    with serving(setup, tmp_path) as server:
        yield server


@pytest.mark.slow
def test_read_only_suite_passes_on_a_read_only_disk(read_only_server):
    report = run_suites([read_only_server.url()], "ALL.ReadOnly")
    assert report.outcomes.keys() == {"ReadOnly.ReadOnlySBC"}
    outcome = report.outcomes["ReadOnly.ReadOnlySBC"]
    assert outcome.verdict == "passed", outcome.text
    assert not outcome.skips
