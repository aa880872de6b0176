"""The example of docs/how-to/python-api.md works, and with it the fixture `iscsi_target`."""

import re
import subprocess
import sys
from typing import Any

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool, tool

EXAMPLE = ROOT / "examples" / "test_initiators.py"


@pytest.mark.slow
def test_the_example_passes():
    tool("qemu-io")
    output = run_tool([sys.executable, "-m", "pytest", "-v", "-p", "no:cacheprovider", EXAMPLE])
    assert "2 passed" in output.stdout


@pytest.mark.slow
def test_the_example_of_a_fault_passes(iscsi_target):
    tool("qemu-io")
    page = (ROOT / "docs/how-to/python-api.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"(?s)```python\n(def test_qemu_reports.*?)```", page)
    names: dict[str, Any] = {"subprocess": subprocess}
    exec(example, names)
    names["test_qemu_reports_a_bad_block"](iscsi_target)
