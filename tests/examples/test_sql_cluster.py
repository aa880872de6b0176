"""The files of examples/sql-cluster are valid and agree with each other."""

import re
import shutil
import sys
import tomllib

import pytest

from tests.support.servers.server import PROGRAM, ROOT
from tests.support.system.process import run_tool

FOLDER = ROOT / "examples" / "sql-cluster"
CONFIG = tomllib.loads((FOLDER / "config.toml").read_text(encoding="utf-8"))
((TARGET, SETTINGS),) = CONFIG["targets"].items()


def read(name):
    # crmsh and the shell continue a line after a backslash.
    return (FOLDER / name).read_text(encoding="utf-8").replace("\\\n", " ")


@pytest.mark.slow
def test_the_config_is_valid(tmp_path):
    shutil.copy(FOLDER / "config.toml", tmp_path)
    (tmp_path / "secrets").mkdir(mode=0o700)
    (tmp_path / "secrets" / "nodes").write_text("0123456789abcdef\n", encoding="utf-8")
    (tmp_path / "secrets" / "nodes").chmod(0o600)
    run_tool([sys.executable, "-m", PROGRAM, "check", tmp_path / "config.toml"])


def test_all_files_name_the_same_disks():
    luns = {f"{TARGET}-lun-{lun}" for lun in SETTINGS["luns"]}
    assert set(re.findall(r"iscsi-(\S+?-lun-\d+)", read("cluster.crm"))) == luns
    waits = read("wait-for-disks.conf")
    (target,) = re.findall(r"target=ip-192\.0\.2\.10:3260-iscsi-([^;]+);", waits)
    assert {f"{target}-lun-{lun}" for lun in re.findall(r"ready (\d)", waits)} == luns


def test_all_files_name_the_same_nodes():
    nodes = [name.rpartition(":")[2] for name in SETTINGS["initiators"]]
    assert re.findall(r"^\s*name: (\S+)", read("corosync.conf"), re.MULTILINE) == nodes
    fenced = re.findall(r'pcmk_host_list="([^"]+)"', read("cluster.crm"))
    assert [names.split() for names in fenced] == [nodes, nodes]


def test_fencing_always_removes_the_registration_of_a_node():
    """Pacemaker uses all devices of a level, but any device if there are no levels."""
    devices = dict(re.findall(r"^primitive (\S+) stonith:(\S+)", read("cluster.crm"), re.MULTILINE))
    (level,) = re.findall(r"^fencing_topology (\S+)$", read("cluster.crm"), re.MULTILINE)
    assert [devices[name] for name in level.split(",")] == ["fence_scsi", "fence_sbd"]
