"""The JSON report has exactly the documented keys."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from pyiscsi_target import __version__
from pyiscsi_target.validate import Report
from pyiscsi_target.validate.reports.json import SCHEMA, as_json
from tests.support.frontends.reports import report

DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "reference" / "validator.md"


@pytest.fixture
def document():
    values: dict[str, Any] = json.loads(as_json(report()))
    return values


def test_json_has_the_summary_target_and_nodes(document):
    assert document["schema"] == SCHEMA == 1
    assert document["program"] == {"name": "pyiscsi-target", "version": __version__}
    assert document["started_at"] == "2026-11-01T12:00:00+00:00"
    assert document["conclusion"] == "not_ready"
    assert document["headline"].startswith("NOT READY for a cluster: 1 check failed")
    assert document["counts"] == {"pass": 1, "fail": 1, "warn": 1, "skip": 1}
    assert document["target"]["disks"] == [0, 1]
    assert document["nodes"][0] == {
        "number": 1,
        "initiator_name": "iqn.2026-11.lab.example:node-1",
        "nexuses": [{"portal": "127.0.0.1:3260", "isid": "8056414c0101"}],
    }


def test_json_has_every_field_of_a_check(document):
    passed, failed, warned, skipped = document["checks"]
    assert failed == {
        "id": "preempt-fences",
        "area": "Preemption",
        "title": "A preempted node cannot write",
        "proves": "Two nodes never own the disk at the same time, which would corrupt its data.",
        "clause": "SPC-5 clause 5.14.11.4",
        "windows_test": "Validate Disk Failover",
        "importance": "required",
        "verdict": "fail",
        "prevented": False,
        "seen": "node 2: WRITE of zero blocks: GOOD <b>&amp;",
        "expected": "RESERVATION CONFLICT",
        "fix": "do not use it",
        "figures": {},
        "duration_s": 0.25,
    }
    assert passed["figures"] == {"p50_s": 0.001, "samples": 20.0}
    assert (warned["verdict"], skipped["verdict"], skipped["prevented"]) == ("warn", "skip", True)


def test_the_json_is_ascii():
    """Control characters of a target never reach a terminal or a log."""
    assert as_json(report()).isascii()
    assert "\x1b" not in as_json(report())


def _keys(value, path=""):
    if isinstance(value, list):
        return set().union(*(_keys(item, path + "[]") for item in value))
    if not isinstance(value, dict) or path in (".counts", ".checks[].figures"):
        return set()
    found = set()
    for key, item in value.items():
        found |= {f"{path}.{key}", *_keys(item, f"{path}.{key}")}
    return found


def test_every_key_is_documented(document):
    text = DOCUMENT.read_text(encoding="utf-8")
    documented = set(re.findall(r"^\| `(\.[a-z_.\[\]]+)` \|", text, re.MULTILINE))
    assert documented == {key for key in _keys(document) if not key.endswith("[]")}


def test_disk_fields_are_empty_without_a_disk():
    empty: Report = report(disk=False)
    target = json.loads(as_json(empty))["target"]
    assert (target["lun"], target["size_bytes"], target["serial"]) == (None, None, "")
