"""Which tests pytest selects by default, and which it skips."""

import re
import sys
from pathlib import Path

import pytest

from tests.conftest import QUICK_TIER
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


def collect(directory, selection, **files):
    for name, text in files.items():
        (directory / f"{name}.py").write_text(f"import pytest\n{text}")
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "--rootdir", directory]
    command += ["-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "-m", selection, directory]
    return run_tool(command, check=False, env={"PYTHONPATH": str(ROOT)})


@pytest.mark.slow
def test_quick_tier_needs_no_playwright_and_keeps_the_first_cases(tmp_path):
    browser = "import sys\nsys.modules['playwright'] = None\nimport tests.support.frontends.browser"
    variants = "@pytest.mark.slow(after=1)\n@pytest.mark.parametrize('n', 'ab')\ndef test_n(n): ..."
    done = collect(tmp_path, QUICK_TIER, test_browser=browser, test_variants=variants)
    assert done.returncode == 0, done.stdout
    assert re.findall(r"::(\S+)", done.stdout) == ["test_n[a]"]


WITH_CAPABILITIES = """
import os
from tests.support.system.capabilities import Capability, needs

os.geteuid = lambda: {user}

@needs(Capability("find a file", lambda file: file.exists()))
def test_possible(): pass

@needs(Capability("list a file", os.listdir))
def test_impossible(): pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("user", "option", "outcome"),
    [(0, "-q", "skipped"), (0, "--require-tools", "error"), (1000, "--require-tools", "skipped")],
)
def test_missing_capability_fails_only_if_root_requires_it(
    tmp_path, monkeypatch, user, option, outcome
):
    monkeypatch.chdir(tmp_path)
    Path("test_sample.py").write_text(WITH_CAPABILITIES.format(user=user))
    command = [sys.executable, "-m", "pytest", "--rootdir=.", "--list-skipped=skipped", option]
    command += ["-c", ROOT / "pyproject.toml", "-p", "tests.conftest", "--basetemp=temporary", "."]
    output = run_tool(command, check=False).stdout
    assert f"1 passed, 1 {outcome}" in output
    assert "cannot list a file" in output
    is_listed = Path("skipped").read_text() == "test_sample.py::test_impossible"
    assert is_listed == (outcome == "skipped")
