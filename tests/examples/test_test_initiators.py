"""The example of docs/python-api.md works, and with it the fixture `iscsi_target`."""

import sys

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

EXAMPLE = ROOT / "examples" / "test_initiators.py"


def test_it_passes():
    output = run_tool([sys.executable, "-m", "pytest", "-v", "-p", "no:cacheprovider", EXAMPLE])
    assert "2 passed" in output.stdout
