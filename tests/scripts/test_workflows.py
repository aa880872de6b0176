"""The workflows in .github, which run only there, are checked with actionlint."""

import shutil

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

PLACES = str(ROOT / ".venv/conda/bin")
ACTIONLINT = shutil.which("actionlint") or shutil.which("actionlint", path=PLACES)


@pytest.mark.skipif(
    ACTIONLINT is None, reason="actionlint is not installed, and Debian has no package of it"
)
def test_the_workflows_have_no_mistakes():
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert workflows
    path = {"PATH": f"{PLACES}:/usr/bin:/bin"}  # it also checks shell scripts, with shellcheck
    done = run_tool([ACTIONLINT, *workflows], check=False, env=path)
    assert done.stdout == ""
    assert done.returncode == 0
