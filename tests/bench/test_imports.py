"""The benchmark builds on the test helpers, never the other way around."""

import re

from tests.support.servers.server import ROOT


def test_only_the_tests_of_the_benchmark_import_it():
    importers = {
        path.parent.relative_to(ROOT).as_posix()
        for path in (ROOT / "tests").rglob("*.py")
        if re.search(r"(?m)^\s*(from|import) bench\b", path.read_text("utf-8"))
    }
    assert importers == {"tests/bench"}
