"""Fixed seeds of the life-cycle simulation. `make test-lifecycle` runs new ones."""

import os
import subprocess
import sys

import pytest

from tests.lifecycle.drives import TOOLS
from tests.support.servers.server import ROOT
from tests.support.system.process import tool


@pytest.mark.exhaustive(after=4)
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [5, 6, 32, 240, 11, 13, 14])
def test_a_lab_survives_its_whole_life(seed):
    if sys.platform != "linux" or os.geteuid() or not os.path.exists("/dev/loop-control"):
        pytest.skip("needs root and loop devices")
    directories = dict.fromkeys(os.path.dirname(tool(name)) for name in TOOLS)
    done = subprocess.run(
        [sys.executable, "-m", "tests.lifecycle", str(seed), "--steps=30", "--shorten=0"],
        cwd=ROOT,
        env={**os.environ, "PATH": os.pathsep.join([os.environ["PATH"], *directories])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
