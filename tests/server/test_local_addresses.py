"""Whether the server's networks belong to a container."""

import socket

import pytest

from pyiscsi_target.server import local_addresses


@pytest.mark.parametrize(
    ("is_container", "host_name", "entries", "expected"),
    [
        (True, "0123456789ab", ["lo", "eth0"], True),
        (True, "labhost", ["lo", "eno1/device"], False),
        (True, "labhost", ["lo", "eth0", "docker0/bridge"], False),
        (True, "docker-desktop", ["lo", "eth0/device", "docker0/bridge"], True),
        (False, "labhost", ["lo", "eth0"], False),
    ],
)
def test_a_container_on_the_hosts_network_is_not_behind_nat(
    tmp_path, monkeypatch, is_container, host_name, entries, expected
):
    for entry in entries:
        (tmp_path / entry).mkdir(parents=True)
    monkeypatch.setattr(local_addresses, "NETWORK_INTERFACES", tmp_path)
    monkeypatch.setattr(local_addresses, "in_container", lambda: is_container)
    monkeypatch.setattr(socket, "gethostname", lambda: host_name)
    assert local_addresses.on_container_network() is expected


@pytest.mark.parametrize("sign", ["marker", "KUBERNETES_SERVICE_HOST", "PYISCSI_TARGET_VOLUME"])
def test_a_container_is_detected(tmp_path, monkeypatch, sign):
    marker = tmp_path / ".containerenv"
    monkeypatch.setattr(local_addresses, "CONTAINER_MARKERS", (tmp_path / ".dockerenv", marker))
    assert not local_addresses.in_container()
    if sign == "marker":
        marker.touch()
    else:
        monkeypatch.setenv(sign, "set")
    assert local_addresses.in_container()
