"""A Linux host keeps running while one of two gateways fails. See `two_gateways`."""

import sys

import pytest

from tests.kernel.guest import TEST_TIMEOUT_S
from tests.kernel.image import image
from tests.support.servers.server import ROOT
from tests.support.system.capabilities import NETWORKS, SETUID, needs
from tests.support.system.process import run_tool

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.timeout(TEST_TIMEOUT_S)]


@needs(NETWORKS, SETUID)
@pytest.mark.usefixtures("ceph")  # which skips the test if Ceph is not installed
def test_a_host_with_multipath_loses_nothing():
    image()  # building it needs network access
    command = ["unshare", "--net", sys.executable, "-m", "tests.kernel.two_gateways"]
    done = run_tool(command, timeout_s=TEST_TIMEOUT_S, env={"PYTHONPATH": str(ROOT)})
    assert "the host has lost nothing" in done.stdout
