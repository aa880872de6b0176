"""Available memory and processors, with cgroup v1, cgroup v2 and neither."""

import os

import pytest

from pyiscsi_target.server.limits import host


@pytest.fixture
def cgroups(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(host, "OWN_CGROUP", tmp_path / "own")
    return tmp_path


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_physical_memory_is_used_without_cgroups(cgroups):
    assert host.available_bytes() > 1 << 26


def test_lowest_limit_of_the_cgroup_ancestors_applies(cgroups):
    write(cgroups / "own", "0::/system.slice/target.service\n")
    write(cgroups / "cgroup/system.slice/target.service/memory.max", "max\n")
    write(cgroups / "cgroup/system.slice/memory.max", "1048576\n")
    write(cgroups / "cgroup/other.slice/memory.max", "4096\n")
    assert host.available_bytes() == 1048576


def test_cgroup_v1_memory_limit_is_found_in_a_container(cgroups):
    """The path is that of the host, but the container sees its own group as the root."""
    write(cgroups / "own", "5:devices:/docker/1f\n4:cpu,memory:/docker/1f\n0::/\n")
    write(cgroups / "cgroup/memory/memory.limit_in_bytes", "2097152\n")
    assert host.available_bytes() == 2097152


@pytest.mark.parametrize(
    ("quota", "processors"), [("150000 100000", 1.5), ("max 100000", 64), ("9900000 100000", 64)]
)
def test_a_quota_limits_the_processors(cgroups, monkeypatch, quota, processors):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    write(cgroups / "own", "0::/target.service\n")
    write(cgroups / "cgroup/target.service/cpu.max", quota)
    assert host.available_processors() == processors


def test_cgroup_v1_quota_limits_the_processors(cgroups, monkeypatch):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    write(cgroups / "own", "4:cpu,cpuacct:/docker/1f\n")
    write(cgroups / "cgroup/cpu/cpu.cfs_quota_us", "50000\n")
    write(cgroups / "cgroup/cpu/cpu.cfs_period_us", "100000\n")
    assert host.available_processors() == 0.5
