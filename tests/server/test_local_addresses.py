"""Which of the server's networks are private."""

import ifaddr

from pyiscsi_target.server.local_addresses import private_networks


def test_only_private_networks_are_returned(monkeypatch):
    """Link-local networks are excluded, because they include neighbors on public networks."""
    found: list[tuple[str | tuple[str, int, int], int]] = [
        ("127.0.0.1", 8),
        ("192.168.7.9", 24),
        ("203.0.113.5", 24),
        (("fd12::5", 0, 0), 64),
        (("fe80::1", 0, 2), 64),
        (("2001:db8::5", 0, 0), 64),
    ]
    addresses = [ifaddr.IP(address, prefix, "eth0") for address, prefix in found]
    adapter = ifaddr.Adapter("eth0", "eth0", addresses)
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [adapter])
    assert private_networks() == ["127.0.0.0/8", "::1/128", "192.168.7.0/24", "fd12::/64"]
