"""Which tests pytest selects by default."""

import sys

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

SAMPLE = """
import pytest

def test_quick(): pass

@pytest.mark.slow
def test_slow(): pass
"""


@pytest.mark.slow
@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("selection", ["", ".", "-m slow", "-k test"])
def test_only_the_quick_tier_runs_without_a_selection(tmp_path, monkeypatch, selection):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    monkeypatch.chdir(tmp_path)
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "--rootdir", "."]
    command += ["-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "-o", "testpaths=."]
    output = run_tool([*command, *selection.split()]).stdout
    assert ("::test_slow" in output) == bool(selection)
    assert ("only the quick tier" in output) == (not selection)
