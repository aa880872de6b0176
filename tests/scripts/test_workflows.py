"""The workflows in .github, which run only there, are checked with actionlint."""

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import CONDA_TOOLS, run_tool


@pytest.mark.slow
def test_actionlint_accepts_the_workflows():
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert workflows
    path = {"PATH": f"{CONDA_TOOLS}:/usr/bin:/bin"}  # it also checks shell scripts, with shellcheck
    done = run_tool(["actionlint", *workflows], check=False, env=path)
    assert done.stdout == ""
    assert done.returncode == 0
