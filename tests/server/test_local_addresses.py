"""Which of the server's networks are private, and whether they belong to a container."""

import socket

import ifaddr
import pytest

from pyiscsi_target.server import local_addresses
from pyiscsi_target.server.local_addresses import private_network_of


def test_only_private_networks_are_returned(monkeypatch):
    found: list[tuple[str | tuple[str, int, int], int]] = [
        ("127.0.0.1", 8),
        ("192.168.7.9", 24),
        ("11.0.0.5", 24),
        ("10.8.0.2", 32),
        (("fd12::5", 0, 0), 64),
    ]
    addresses = [ifaddr.IP(address, prefix, "eth0") for address, prefix in found]
    adapter = ifaddr.Adapter("eth0", "eth0", addresses)
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [adapter])
    hosts = "192.168.7.9", "fd12::5", "11.0.0.5", "10.8.0.2"
    assert [*map(private_network_of, hosts)] == ["192.168.7.0/24", "fd12::/64", None, None]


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


@pytest.mark.parametrize("sign", ["marker", "variable"])
def test_a_container_is_detected(tmp_path, monkeypatch, sign):
    marker = tmp_path / ".containerenv"
    monkeypatch.setattr(local_addresses, "CONTAINER_MARKERS", (tmp_path / ".dockerenv", marker))
    assert not local_addresses.in_container()
    if sign == "marker":
        marker.touch()
    else:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    assert local_addresses.in_container()
