"""iSCSI names against RFC 7143 section 4.2.7 and RFC 3722."""

import stringprep
import unicodedata

import pytest

from pyiscsi_target.config import iscsi_names

GOOD = [
    "iqn.2026-11.lab.example:cluster",
    "iqn.1991-05.com.microsoft:node1.lab",
    "iqn.1993-08.org.debian:01:abcdef",
    "iqn.2001-04.com.example",
    "iqn.2001-04.com.example:storage:disk2.sys1.xyz",
    "iqn.2001-04.com.example:b\u00fcro",
    "eui.02004567a425678d",
    "naa.52004567ba64678d",
    "naa.62004567ba64678d0123456789abcdef",
]


@pytest.mark.parametrize("name", GOOD)
def test_valid_names_do_not_change(name):
    assert iscsi_names.check_name(name) == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "cluster",
        "ign.2026-11.lab.example:x",
        "iqn.2026-13.lab.example:x",
        "iqn.26-11.lab.example:x",
        "iqn.2026-11",
        "iqn.2026-11.lab..example",
        "iqn.2026-11.lab.example:",
        "iqn.2026-11.lab.example:a b",
        "iqn.2026-11.lab.example:a_b",
        "iqn.2026-11.lab.example:a/b",
        "iqn.2026-11.lab.example:a\u3002b",
        "iqn.2026-11.lab.example:a\u200eb",
        "eui.02004567a425678",
        "eui.02004567a425678g",
        "naa.52004567ba64678d0",
        "iqn.2026-11.lab.example:" + "x" * 200,
    ],
)
def test_invalid_name_is_rejected_with_a_hint(name):
    with pytest.raises(ValueError, match="; "):
        iscsi_names.check_name(name)


def test_the_maximum_length_is_in_bytes():
    prefix = "iqn.2026-11.lab.example:"
    assert iscsi_names.check_name(prefix + "x" * (223 - len(prefix)))
    with pytest.raises(ValueError, match="223 bytes"):
        iscsi_names.check_name(prefix + "\u00fc" * ((223 - len(prefix)) // 2 + 1))


@pytest.mark.parametrize(
    ("written", "normal"),
    [
        ("IQN.2026-11.Lab.Example:Cluster", "iqn.2026-11.lab.example:cluster"),
        ("EUI.02004567A425678D", "eui.02004567a425678d"),
        ("iqn.2026-11.lab.example:B\u00dcRO", "iqn.2026-11.lab.example:b\u00fcro"),
        ("iqn.2026-11.lab.example:soft\u00adhyphen", "iqn.2026-11.lab.example:softhyphen"),
        ("iqn.2026-11.lab.example:\uff41", "iqn.2026-11.lab.example:a"),
    ],
)
def test_case_and_character_width_are_ignored(written, normal):
    assert iscsi_names.normalise(written) == normal


def test_prohibited_characters_are_listed_once():
    assert iscsi_names.prohibited_characters("iqn.2026-11.lab.example:a_b_c/d") == "_/"


def test_ascii_fast_path_matches_stringprep():
    every = "".join(map(chr, range(128)))
    general = "".join(map(stringprep.map_table_b2, every))
    assert iscsi_names.normalise(every) == unicodedata.normalize("NFKC", general)
