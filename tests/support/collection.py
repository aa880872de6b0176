"""Plugins that make collecting cheaper, because every worker collects all tests."""

import random
import re

import pytest

QUICK_TIER = "not slow and not hosts"
_SLOW_FILE = re.compile(
    r"^pytestmark = (\[[^\]]*)?pytest\.mark\.(slow|exhaustive|external|hosts)\b", re.MULTILINE
)


def _is_slow_file(path):
    """Decide from the text, because such a file may import a package that `make test` lacks."""
    return _SLOW_FILE.search(path.read_text(encoding="utf-8")) is not None


def _is_slow_function(function):
    marks = {mark.name: mark for mark in getattr(function, "pytestmark", ())}
    if "slow" in marks:
        return not marks["slow"].kwargs.get("after")
    return "exhaustive" in marks or "external" in marks


class OnlyQuickTests:
    """Neither imports the files nor builds the cases that are marked as slow throughout."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_make_collect_report(self, collector):
        if isinstance(collector, pytest.Module) and _is_slow_file(collector.path):
            return pytest.CollectReport(collector.nodeid, "passed", longrepr=None, result=[])
        return None

    @pytest.hookimpl(tryfirst=True)
    def pytest_pycollect_makeitem(self, name, obj):
        if name.startswith("test_") and _is_slow_function(obj):
            return []
        return None


def require_none_hidden(quick_items):
    """Fail if `OnlyQuickTests` would leave out one of these tests."""
    paths = {item.path for item in quick_items}
    slow_paths = set(filter(_is_slow_file, paths))
    for item in quick_items:
        if item.path in slow_paths or _is_slow_function(item.function):
            raise pytest.UsageError(
                f"{item.nodeid} is quick, but `make test` would not collect it."
                " See the rules in tests/support/collection.py."
            )


class SharedCompilation:
    """Visits the files in a different order in each worker.

    Each worker then finds most files already compiled by another. In the same order, all workers
    would compile the same file at the same time.
    """

    def __init__(self, worker_name):
        self._random = random.Random(worker_name)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector):
        report = yield
        if isinstance(collector, pytest.Directory):
            self._random.shuffle(report.result)
        return report
