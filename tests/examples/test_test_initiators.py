"""The example of docs/how-to/python-api.md works, and with it the fixture `iscsi_target`."""

import sys

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool, tool

EXAMPLE = ROOT / "examples" / "test_initiators.py"


@pytest.mark.slow
def test_the_example_passes():
    tool("qemu-io")
    output = run_tool([sys.executable, "-m", "pytest", "-v", "-p", "no:cacheprovider", EXAMPLE])
    assert "2 passed" in output.stdout
