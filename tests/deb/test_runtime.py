"""The Python that the Debian package carries, and what it takes from the system."""

import json
import re

import pytest

from scripts.deb.package import FILES
from scripts.deb.runtime import PREFIX
from tests.deb.node import CERTIFICATE

pytestmark = [pytest.mark.exhaustive, pytest.mark.external, pytest.mark.timeout(1800)]

PYTHON = PREFIX / "bin/python"


@pytest.fixture(scope="module")
def machine(shared_machine, packages):
    """A system that has the package, and no other Python."""
    shared_machine.run("apt-get purge --yes 'python3*' 'libpython3*'")
    shared_machine.install(packages[0])
    return shared_machine


def test_every_extension_loads_with_the_declared_libraries(machine):
    prefix = machine.root / PREFIX.relative_to("/")
    extensions = [file.name.partition(".")[0] for file in prefix.glob("lib/*/lib-dynload/*.so")]
    assert "_ssl" in extensions
    machine.run(f"{PYTHON} -c 'import {', '.join(extensions)}'")

    linked = machine.run(f"find {PREFIX} -name '*.so*' -exec ldd {PYTHON} {{}} +")
    assert "not found" not in linked
    from_system = set(re.findall(r"=> (?:/usr)?(/lib/[\w-]+-gnu/\S+)", linked))
    owners = machine.run("dpkg --search " + " ".join(f"'*{path}'" for path in from_system))
    control = (FILES / "control").read_text(encoding="utf-8")
    declared = re.search(r"^Depends: (.*)", control, re.MULTILINE)[1].replace(",", "").split()
    assert set(re.findall(r"^([^:\s]+):", owners, re.MULTILINE)) <= set(declared)


def test_certificates_that_the_system_trusts_are_trusted(machine):
    url = re.search(r"(https://\S+)#setup=", machine.run("pyiscsi-target web --setup"))[1]
    request = f"{PYTHON} -c 'import sys, urllib.request; urllib.request.urlopen(sys.argv[1])' {url}"
    assert "CERTIFICATE_VERIFY_FAILED" in machine.run(request, succeeds=False)
    machine.run(f"cp {CERTIFICATE} /usr/local/share/ca-certificates/lab.crt")
    machine.run("update-ca-certificates")
    machine.run(request)


def test_time_zones_of_the_system_are_known(machine):
    code = "from pyiscsi_target.util.times import time_zone_problem; print(time_zone_problem())"
    assert machine.run(f"TZ=Europe/Berlin {PYTHON} -c '{code}'") == "None"
    assert "Europe/Nowhere" in machine.run(f"TZ=Europe/Nowhere {PYTHON} -c '{code}'")


def test_ram_disk_is_in_memory(machine):
    machine.run("pyiscsi-target disk attach ram: --size 1MiB --name scratch --no-target")
    (disk,) = json.loads(machine.run("pyiscsi-target status --json"))["disks"]
    assert disk["io_route"] == "memory"


def test_packages_in_a_home_directory_are_ignored(machine):
    """The web UI's process does not run in Python's isolated mode."""
    assert machine.run(f"{PYTHON} -c 'import site; print(site.ENABLE_USER_SITE)'") == "False"
