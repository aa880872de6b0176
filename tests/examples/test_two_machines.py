"""The files of examples/two-machines agree with each other and with their page."""

import re

from tests.support.servers.server import ROOT

FOLDER = ROOT / "examples" / "two-machines"
PAGE = (ROOT / "docs" / "high-availability.md").read_text(encoding="utf-8")


def found(pattern, file):
    return re.findall(pattern, (FOLDER / file).read_text(encoding="utf-8"), re.MULTILINE)


def test_all_files_name_the_same_machines():
    nodes = found(r"^\s*name: (\S+)", "corosync.conf")
    assert nodes == found(r"^\s*on (\S+) {", "iscsi.res")
    assert nodes == found(r"pcmk_host_list=(\S+)", "cluster.crm")
    mirror = found(r"address ([\d.]+):", "iscsi.res")
    assert mirror == found(r"ring1_addr: (\S+)", "corosync.conf")
    addresses = mirror + found(r"ring0_addr: (\S+)", "corosync.conf")
    addresses += found(r"\bip=(\S+)", "cluster.crm")
    assert len(set(addresses)) == 7
    assert all(f"`{address}`" in PAGE for address in addresses)


def test_pacemaker_mounts_the_mirror_where_the_config_is():
    (device,) = found(r"device (\S+);", "iscsi.res")
    assert found(r"device=(\S+)", "cluster.crm") == [device]
    (folder,) = found(r"directory=(\S+)", "cluster.crm")
    assert f"mount {device} {folder}" in PAGE
    assert f"systemd {folder}/config.toml" in PAGE
