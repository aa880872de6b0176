"""The report as JSON. Its keys are documented in docs/reference/validator.md."""

import json
from dataclasses import asdict
from typing import Any

from ... import __version__
from ..report import CheckResult, Report

SCHEMA = 1  # incremented when a key is removed or changes its meaning, not when one is added


def as_json(report: Report) -> str:
    """Return the report as a JSON document."""
    values = {
        "schema": SCHEMA,
        "program": {"name": "pyiscsi-target", "version": __version__},
        "started_at": report.started_at.isoformat(timespec="seconds"),
        "duration_s": round(report.duration_s, 3),
        "conclusion": report.conclusion.value,
        "headline": report.headline,
        "caveats": report.caveats,
        "config_changed": report.config_changed,
        "interrupted": report.interrupted,
        "refused": report.refused,
        "writes_allowed": report.writes_allowed,
        "counts": {verdict.value: count for verdict, count in report.counts.items()},
        "target": asdict(report.target),
        "nodes": [asdict(node) for node in report.nodes],
        "checks": [_check(result) for result in report.results],
    }
    return json.dumps(values, indent=2, ensure_ascii=True) + "\n"


def _check(result: CheckResult) -> dict[str, Any]:
    check = result.check
    return {
        "id": check.id,
        "area": check.area,
        "title": check.title,
        "proves": check.proves,
        "clause": check.clause,
        "windows_test": check.windows,
        "importance": check.importance.value,
        "verdict": result.verdict.value,
        "prevented": result.prevented,
        "seen": result.seen,
        "expected": result.expected,
        "fix": result.fix,
        "figures": dict(result.figures),
        "duration_s": round(result.duration_s, 6),
    }
