"""The tests and their child processes see the same machine everywhere."""

import sys
from pathlib import Path

import pytest

from pyiscsi_target.server.local_addresses import address, own_networks
from tests.support.servers.server import ROOT
from tests.support.system.network import ip, network_namespace
from tests.support.system.process import run_tool

CHECKS = """
import os, time, urllib.request
from pyiscsi_target.linux.debian_service import account, services
from pyiscsi_target.server.identity.clone_detection import this_machine
from pyiscsi_target.server.local_addresses import address, in_container

assert not in_container()
assert not this_machine()
assert not services() and not account()
assert address("0.0.0.0") == "localhost"
assert urllib.request.proxy_bypass("127.0.0.1")
assert os.umask(0o022) == 0o022
assert time.localtime().tm_gmtoff == 0
assert not {"COLUMNS", "INVOCATION_ID", "PYISCSI_TARGET_CONFIG"} & os.environ.keys()
"""


def test_the_test_process_sees_the_fixed_machine(tmp_path_factory):
    exec(CHECKS, {})
    assert Path.home().is_relative_to(tmp_path_factory.getbasetemp())


@pytest.mark.slow
@pytest.mark.parametrize("variables", [{"PYTHONPATH": str(ROOT)}, {}])
def test_a_child_process_sees_the_fixed_machine(variables):
    done = run_tool([sys.executable, "-c", CHECKS], env=variables, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_a_private_network_has_its_real_addresses_and_route():
    with network_namespace():
        ip("link add lan up type bridge")
        ip("address add 10.1.0.5/24 dev lan")
        ip("address add 10.2.0.5/24 dev lan")
        assert address("0.0.0.0") == "10.1.0.5"
        ip("route add default via 10.2.0.1")
        assert address("0.0.0.0") == "10.2.0.5"
        assert str(own_networks()["10.1.0.5"]) == "10.1.0.0/24"
