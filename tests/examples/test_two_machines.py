"""The files of examples/two-machines agree with each other and with the manual."""

import re

from tests.support.servers.server import ROOT

FOLDER = ROOT / "examples" / "two-machines"
PAGE = (ROOT / "docs/how-to/drbd.md").read_text(encoding="utf-8")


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
    addresses += found(r'\bhost_list="(.+?)"', "cluster.crm")[0].split()
    assert len(set(addresses)) == len(addresses)
    assert all(f"`{address}`" in PAGE for address in addresses)


def test_fencing_survives_a_power_failure():
    """IPMI loses power with its server, so each node needs a level without it."""
    agents = dict(found(r"^primitive (\S+) stonith:(\S+)", "cluster.crm"))
    (topology,) = found(r"^fencing_topology (.+)$", "cluster.crm")
    levels = dict(re.findall(r"(\S+): ((?:[^\s:]+(?: |$))+)", topology))
    assert list(levels) == found(r"^\s*name: (\S+)", "corosync.conf")
    for devices in levels.values():
        assert [agents[name] for name in devices.split()] == ["fence_ipmilan", "fence_apc_snmp"]


def test_a_server_without_its_network_is_not_promoted():
    (ping,) = found(r"^primitive (\S+) ocf:pacemaker:ping", "cluster.crm")
    assert found(rf"^clone \S+ {ping}$", "cluster.crm")
    assert found(r"rule \$role=Promoted -inf: not_defined pingd or pingd \S*lte 0", "cluster.crm")


def test_the_drbd_timeout_is_below_the_ping_interval():
    (tenths,) = found(r"^\s*timeout (\d+);", "iscsi.res")
    (ping_interval_s,) = found(r"^\s*ping-int (\d+);", "iscsi.res")
    assert int(tenths) / 10 < int(ping_interval_s)


def test_pacemaker_mounts_the_mirror_where_the_config_is():
    (device,) = found(r"device (\S+);", "iscsi.res")
    assert found(r"device=(\S+)", "cluster.crm") == [device]
    (folder,) = found(r"directory=(\S+)", "cluster.crm")
    assert f"mount {device} {folder}" in PAGE
    assert f"systemd {folder}/config.toml" in PAGE
