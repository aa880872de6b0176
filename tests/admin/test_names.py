"""Short names and DNS names in place of iSCSI names."""

import pytest

from pyiscsi_target.admin.names import expand_initiator, expand_name, new_target_name, short_names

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
        *((text, text) for text in ("192.0.2.1", "fe80::/64", "*", "iqn.*", DEBIAN)),
    ],
)
def test_initiators_as_people_type_them(typed, entry):
    assert expand_initiator(typed, KNOWN) == entry


@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("sql2", "is ambiguous"),
        ("192.0.2", "address"),
        ("192.0.2.300", "address"),
        ("iqn.1991.microsoft", "iSCSI name"),
        ("all", "'\\*'"),
        ("data.vhdx", "is a file name"),
        ("a-" * 10_000 + "!", "address"),
    ],
    ids=lambda text: text[:20],
)
def test_typos_do_not_become_windows_nodes(typed, why):
    with pytest.raises(ValueError, match=why):
        expand_initiator(typed, KNOWN)


def test_short_target_names(monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "Store_1.lab.example")
    assert new_target_name("SQL", []) == "iqn.2026-11.lab.example.store-1:sql"
    assert new_target_name("sql", ["iqn.2001-04.com.acme:files"]) == "iqn.2001-04.com.acme:sql"
    assert new_target_name(DEBIAN, KNOWN) == DEBIAN
