"""A lab's cycle with PowerShell for Windows and the installed service, under Wine."""

import json
import os

import pytest

from pyiscsi_target.client import Portal
from tests.powershell.lab import SCRIPT, run_two_cycles
from tests.windows.powershell import run_script
from tests.windows.shell import commands
from tests.windows.test_service import HOME, NAME, free_port, result_of, wine

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.name == "nt", reason="scripts/prove-windows.ps1 covers a real Windows"),
]


def test_lab_is_built_and_torn_down_twice_with_the_service(fresh_windows, windows_package):
    windows, port = fresh_windows, free_port()
    options = ("--portal", f"127.0.0.1:{port}", "--web", "off")
    result_of(windows, windows_package / f"{NAME}.exe", "install", *options)
    module = wine(windows, rf"{HOME}\{NAME}.exe", "powershell").stdout.strip()
    images = windows.drive_c / "Lab 1"

    def run_step(step):
        return run_script(windows, windows.path(SCRIPT), step, module, windows.path(images))

    with commands(windows) as run:
        portal = Portal("127.0.0.1", port)
        run_two_cycles(run_step, lambda: json.loads(run("status", "--json")), portal, images)
