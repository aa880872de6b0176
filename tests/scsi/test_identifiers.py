import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.scsi.identifiers import (
    Identity,
    eui64_from_seed,
    naa_from_seed,
    parse_naa,
    seed_of_new_disk,
)

SEEDS = st.integers(0, (1 << 64) - 1)


@given(SEEDS)
def test_identifiers_are_locally_assigned_for_every_seed(seed):
    identity = Identity.from_seed(seed)
    assert identity.naa[0] >> 4 == 3
    assert identity.eui64[0] & 0x03 == 0x02
    assert identity.logical_unit_name == "naa." + identity.naa.hex().upper()
    assert Identity.from_seed(seed) == identity


@given(SEEDS, SEEDS)
def test_identifiers_differ_if_the_low_bits_of_the_seeds_differ(one, other):
    mask = (1 << 56) - 1
    assert (one & mask == other & mask) or naa_from_seed(one) != naa_from_seed(other)
    assert (one & mask == other & mask) or eui64_from_seed(one) != eui64_from_seed(other)


@given(SEEDS)
def test_new_disk_has_the_same_naa_and_eui_64(random):
    identity = Identity.from_seed(seed_of_new_disk(random))
    assert identity.naa == identity.eui64
    assert identity.naa[0] in (0x32, 0x36, 0x3A, 0x3E)
    assert identity.naa[1:] == random.to_bytes(8)[1:]


def test_existing_disk_keeps_its_identifiers():
    """Version 0.1.0 generated these identifiers."""
    identity = Identity.from_seed(0x7E8213F29C4B0A55)
    assert identity.naa.hex() == "3e8213f29c4b0a55"
    assert identity.eui64.hex() == "7e8213f29c4b0a55"


def test_overriding_the_serial_and_vendor_keeps_the_wwn():
    plain = Identity.from_seed(7)
    named = Identity.from_seed(7, vendor="ACME", product="Quorum", serial="Q-1")
    assert plain.serial == "0000000000000007"
    assert (named.vendor_field, named.product_field) == (b"ACME    ", b"Quorum          ")
    assert named.serial_field == b"Q-1"
    assert (named.naa, named.eui64) == (plain.naa, plain.eui64)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("vendor", "NINECHARS"),
        ("product", "seventeen letters"),
        ("revision", "12345"),
        ("serial", "x" * 65),
        ("serial", " "),
        ("vendor", "caf\N{LATIN SMALL LETTER E WITH ACUTE}"),
        ("product", "tab\there"),
        ("naa", b"\x30"),
        ("eui64", b"\x02"),
    ],
)
def test_value_that_does_not_fit_its_field_is_rejected(field, value):
    with pytest.raises(ValueError, match=field):
        dataclasses.replace(Identity.from_seed(1), **{field: value})


@pytest.mark.parametrize("seed", [-1, 1 << 64])
def test_seed_outside_64_bits_is_rejected(seed):
    with pytest.raises(ValueError, match="64 bits"):
        Identity.from_seed(seed)


LONG = "6001405F2A3B4C5D6E7F8091A2B3C4D5"


@pytest.mark.parametrize("prefix", ["", "0x", "naa.", "wwn-0x", "NAA.", "3"])
@pytest.mark.parametrize("digits", [LONG, "2" * 16, "3" * 16, "5" * 16])
def test_naa_from_another_target_is_parsed_and_used(prefix, digits):
    naa = parse_naa(prefix + digits.lower())
    assert naa == bytes.fromhex(digits)
    identity = Identity.from_seed(7, naa=naa)
    assert identity.logical_unit_name == f"naa.{digits}"
    assert not identity.eui64
    assert identity.serial == Identity.from_seed(7).serial


def test_configuring_the_generated_naa_changes_nothing():
    plain = Identity.from_seed(7)
    assert Identity.from_seed(7, naa=plain.naa) == plain


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "hexadecimal"),
        ("naa.xyz", "hexadecimal"),
        ("eui." + "2" * 16, "hexadecimal"),
        ("60 01", "hexadecimal"),
        ("4" * 16, "type 4"),
        ("6" * 16, "has 16 digits; names that begin with 6 have 32"),
        ("5" * 15, "has 15 digits"),
        ("5" * 32, "have 16"),
    ],
)
def test_invalid_naa_is_rejected_with_the_reason(text, why):
    with pytest.raises(ValueError, match=why):
        parse_naa(text)


def test_designators_from_another_target_replace_the_generated_ones():
    scst = Identity.from_seed(1, eui64=bytes.fromhex("3132333435363738"))
    assert (scst.naa, scst.logical_unit_name) == (b"", "eui.3132333435363738")
    freebsd = Identity.from_seed(1, t10_id="FREEBSD MYDEVID0000")
    assert (freebsd.naa, freebsd.eui64) == (b"", b"")
    assert freebsd.logical_unit_name == "t10.FREEBSD MYDEVID0000"
