"""The manual's commands for Ceph disks work on a real cluster."""

import sys

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.capabilities import NAMESPACES, needs
from tests.support.system.process import run_tool

_TIMEOUT_S = 600  # about 25 commands, on a busy machine


@pytest.mark.exhaustive
@pytest.mark.timeout(_TIMEOUT_S)
@needs(NAMESPACES)
@pytest.mark.usefixtures("ceph")  # skips the test if Ceph is not installed
def test_commands_of_the_ceph_section_succeed():
    # Killing unshare also kills every process in its namespace.
    own = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = ["unshare", *own, sys.executable, "-m", "tests.docs.ceph_page"]
    done = run_tool(command, timeout_s=_TIMEOUT_S, env={"PYTHONPATH": str(ROOT)})
    assert "all commands work" in done.stdout
