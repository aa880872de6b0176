"""The priority of the Windows service."""

import pytest

from tests.windows.shell import run_inside

SCRIPT = """
import os
from ctypes import c_void_p
from pyiscsi_target.cli.service.server import PRIORITY_VARIABLE, kernel32, raise_priority

for value in ("Normal", ""):
    os.environ[PRIORITY_VARIABLE] = value
    raise_priority()
    print(hex(kernel32.GetPriorityClass(c_void_p(-1))))
"""
NORMAL, ABOVE_NORMAL = "0x20", "0x8000"


@pytest.mark.exhaustive
def test_service_runs_above_normal_unless_the_administrator_opts_out(windows):
    assert run_inside(windows, "-c", SCRIPT).stdout.split() == [NORMAL, ABOVE_NORMAL]
