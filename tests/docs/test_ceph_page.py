"""The commands of the page about disks in Ceph work, on a real cluster."""

import os
import sys

import pytest

from tests.support.servers.server import ROOT
from tests.support.system.process import run_tool

_TIMEOUT_S = 600  # for some 25 commands, on a busy machine


@pytest.mark.slow  # it needs a cluster of its own
@pytest.mark.timeout(_TIMEOUT_S)
@pytest.mark.skipif(
    not hasattr(os, "geteuid") or os.geteuid() != 0, reason="only root gets an /etc/ceph of its own"
)
@pytest.mark.usefixtures("ceph")  # which skips the test if Ceph is not installed
def test_the_commands_of_the_page():
    # If this is killed, all processes in there end, too.
    own = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = ["unshare", *own, sys.executable, "-m", "tests.docs.ceph_page"]
    done = run_tool(command, timeout_s=_TIMEOUT_S, env={"PYTHONPATH": str(ROOT)})
    assert "all commands work" in done.stdout
