"""Short names and DNS names in place of iSCSI names."""

import pytest

from pyiscsi_target.admin.control.names import (
    expand_initiator,
    expand_name,
    new_target_name,
    short_names,
)

WINDOWS = "iqn.1991-05.com.microsoft"
DEBIAN = "iqn.1993-08.org.debian:01:5f2b3c8a9d1"
KNOWN = [f"{WINDOWS}:sql1.a.lab", f"{WINDOWS}:sql2.a.lab", f"{WINDOWS}:sql2.b.lab", DEBIAN]


def test_every_displayed_name_expands_to_its_initiator():
    for aliases in ({}, {DEBIAN: "Web1"}, {DEBIAN: "sql1"}):
        short = short_names(KNOWN, aliases)
        assert [expand_name(short[name], KNOWN, aliases) for name in KNOWN] == KNOWN
    assert list(short_names(KNOWN, {DEBIAN: "web1"}).values()) == [
        "sql1",
        "sql2.a.lab",
        "sql2.b.lab",
        "web1",
    ]


@pytest.mark.parametrize(
    ("typed", "entry"),
    [
        ("SQL1", KNOWN[0]),
        ("Node3.Lab.Example.", f"{WINDOWS}:node3.lab.example"),
        ("win-4711", f"{WINDOWS}:win-4711"),
        ("1st.lab.example", f"{WINDOWS}:1st.lab.example"),
        (f"IQN:{DEBIAN}", DEBIAN),
        ("Iqn:*", "*"),
        ("ipaddress:192.0.2.1", "192.0.2.1"),
        ("IPv6Address:2001:db8::1", "2001:db8::1"),
        ("DNSName:SQL1", f"{WINDOWS}:sql1"),
        ("DNSNAME:config.tml", f"{WINDOWS}:config.tml"),
        *((host, f"{WINDOWS}:{host}") for host in ("tom", "a.tools", "node.1.lab", "web.com")),
        *((text, text) for text in ("192.0.2.1", "fe80::/64", "*", "iqn.*", DEBIAN)),
    ],
)
def test_typed_initiator_expands_to_an_acl_entry(typed, entry):
    assert expand_initiator(typed, KNOWN) == entry


@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("sql2", "is ambiguous"),
        ("192.0.2", "address"),
        ("192.0.2.300", "address"),
        ("iqn.1991.microsoft", "iSCSI name"),
        *((text, "192.0.2.0/24") for text in ("192.168.1.x", "10.x.x.x", "l92.168.1.x")),
        *((text, "mask") for text in ("255.255.255.0", "0.0.0.255", "IPAddress:255.0.0.0")),
        *((text, "config") for text in ("config.tml", "lab.tmol", "lab.tom", "configtoml")),
        ("ign.2026-11.lab.example", "iSCSI name"),
        ("IQN:node1", "iSCSI name"),
        ("IPAddress:node1", "IP address"),
        ("DNSName:192.0.2.1", "DNS name"),
        ("DNSName:*", "DNS name"),
        ("MACAddress:00-15-5d-00-00-01", "not supported"),
        ("all", "'\\*'"),
        ("data.vhdx", "is a file name"),
        ("a-" * 10_000 + "!", "address"),
    ],
    ids=lambda text: text[:20],
)
def test_typos_do_not_become_windows_nodes(typed, why):
    with pytest.raises(ValueError, match=why):
        expand_initiator(typed, KNOWN)


def test_short_target_name_expands_to_an_iqn(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "Store_1.lab.example")
    assert new_target_name("SQL", []) == "iqn.2026-11.lab.example.store-1:sql"
    assert new_target_name("sql", ["iqn.2001-04.com.acme:files"]) == "iqn.2001-04.com.acme:sql"
    assert new_target_name(DEBIAN, KNOWN) == DEBIAN
