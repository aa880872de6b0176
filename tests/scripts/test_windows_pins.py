"""The lock files from which the Windows package is built."""

import re

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.windows_zip.pins import dependencies
from scripts.windows_zip.runtime import CONDA_PINS, LAUNCHER_PINS, PYTHON_VERSION, WHEEL_PINS


def test_pins_satisfy_the_dependencies_of_the_project():
    """If this fails, run: make windows-zip ARGS=--fresh"""
    pins = dict(re.findall(r"^(\S+)==(\S+) \\\n +--hash=sha256:", WHEEL_PINS.read_text(), re.M))
    for requirement in map(Requirement, dependencies()):
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier
    assert f"/python-{PYTHON_VERSION}." in CONDA_PINS.read_text()


def test_pins_have_hashes_and_name_no_mirror():
    assert "://" not in WHEEL_PINS.read_text() + LAUNCHER_PINS.read_text()
    for line in CONDA_PINS.read_text().splitlines()[2:]:
        assert re.fullmatch(r"https://conda\.anaconda\.org/conda-forge/\S+#[0-9a-f]{64}", line)
