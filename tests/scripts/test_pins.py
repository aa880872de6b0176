"""The lock files from which the Windows and Debian packages are built."""

import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.bundling import dependencies
from scripts.deb.wheels import PINS as DEBIAN_PINS
from scripts.windows_zip.runtime import CONDA_PINS, LAUNCHER_PINS, PYTHON_VERSION, WHEEL_PINS


@pytest.mark.parametrize("file", [WHEEL_PINS, DEBIAN_PINS], ids=["windows", "debian"])
def test_pins_satisfy_the_dependencies_of_the_project(file):
    """If this fails, run the command in the first line of the lock file."""
    pins = dict(re.findall(r"^(\S+)==(\S+) \\\n +--hash=sha256:", file.read_text(), re.M))
    for requirement in map(Requirement, dependencies()):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier


def test_pins_have_hashes_and_name_no_mirror():
    assert "://" not in "".join(
        file.read_text() for file in (WHEEL_PINS, LAUNCHER_PINS, DEBIAN_PINS)
    )
    assert f"/python-{PYTHON_VERSION}." in CONDA_PINS.read_text()
    for line in CONDA_PINS.read_text().splitlines()[2:]:
        assert re.fullmatch(r"https://conda\.anaconda\.org/conda-forge/\S+#[0-9a-f]{64}", line)
