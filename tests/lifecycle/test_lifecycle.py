"""Fixed seeds of the life-cycle simulation. `make test-lifecycle` runs new ones."""

import os
import subprocess
import sys

import pytest

from pyiscsi_target.admin.actions.all import ACTIONS
from tests.lifecycle.drives import TOOLS
from tests.lifecycle.effects import EFFECTS
from tests.lifecycle.planted import BUGS, STEPS
from tests.support.servers.server import ROOT
from tests.support.system.capabilities import FUSE, LOOP_DEVICES, NAMESPACES
from tests.support.system.process import tool


def simulate(arguments: str) -> None:
    NAMESPACES.require()
    LOOP_DEVICES.require()
    FUSE.require()
    directories = dict.fromkeys(os.path.dirname(tool(name)) for name in TOOLS)
    done = subprocess.run(
        [sys.executable, "-m", "tests.lifecycle", *arguments.split(), "--shorten=0"],
        cwd=ROOT,
        env={**os.environ, "PATH": os.pathsep.join([os.environ["PATH"], *directories])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_simulation_checks_the_effect_of_every_action():
    assert {action.model_fields["action"].default for action in ACTIONS} == EFFECTS.keys()


@pytest.mark.parametrize("name", BUGS)
def test_each_bug_can_still_be_planted(name):
    source = (ROOT / "pyiscsi_target" / BUGS[name].file).read_text()
    assert source.count(BUGS[name].correct) == 1


@pytest.mark.exhaustive(after=1)
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seeds", ["32", "10 40 33 35"])
def test_a_lab_survives_routines_power_cuts_full_drives_and_random_steps(seeds):
    # Seeds share a process, so that the lab is aged only once. In seed 10, backups expire and are
    # merged. In seed 40, snapshots are merged often enough for a leak to show.
    simulate(f"{seeds} --quick --steps=20")


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seeds", ["0 20 30", "11 21", "42", "54 55 56"])
def test_a_lab_survives_its_whole_life(seeds):
    simulate(seeds)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_cluster_keeps_its_data_on_every_road():
    seeds = dict.fromkeys(str(bug.seed) for bug in BUGS.values())
    simulate(f"{' '.join(seeds)} --steps={STEPS}")


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_healthy_lab_is_rebuilt_with_the_same_names_and_luns():
    simulate("996")
