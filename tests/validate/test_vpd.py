"""Designators, and which of them are world wide names."""

import pytest

from pyiscsi_target.validate.outcome import Failed
from pyiscsi_target.validate.vpd import Designator, parse_designators
from tests.support.protocol.designators import (
    ASCII,
    BINARY,
    EUI64,
    GOOD_EUI,
    GOOD_NAA,
    GOOD_PORT,
    NAA,
    NAME,
    RELATIVE_PORT,
    T10,
    UTF8,
    descriptor,
)


@pytest.mark.parametrize(
    ("raw", "flaw"),
    [
        (GOOD_NAA, ""),
        (GOOD_EUI, ""),
        (descriptor(NAA, BINARY, b"\x60" + bytes(15)), ""),
        (descriptor(NAME, UTF8, b"naa.3000000000000001\0\0\0\0"), ""),
        (descriptor(NAME, UTF8, b"disk"), "a SCSI name string without naa."),
        (descriptor(NAME, ASCII, b"naa."), "SCSI name with code set 2 instead of 3"),
        (descriptor(NAA, ASCII, bytes(8)), "NAA with code set 2 instead of 1"),
        (descriptor(NAA, BINARY, b""), "NAA of an unknown format (nothing)"),
        (descriptor(NAA, BINARY, b"\x10" + bytes(7)), "NAA of an unknown format (10 00"),
        (descriptor(NAA, BINARY, b"\x60" + bytes(7)), "NAA of 8 bytes"),
        (descriptor(EUI64, BINARY, bytes(9)), "EUI-64 of 9 bytes"),
        (descriptor(T10, ASCII, b"LAB"), "type 1 is not a world wide name"),
    ],
)
def test_invalid_world_wide_names_report_their_flaw(raw, flaw):
    (parsed,) = parse_designators(raw)
    assert parsed.flaw.startswith(flaw)
    assert bool(parsed.flaw) == bool(flaw)


def test_designators_are_parsed():
    found = parse_designators(GOOD_NAA + GOOD_PORT)
    assert found == [
        Designator(0, NAA, BINARY, bytes.fromhex("3000000000000001")),
        Designator(1, RELATIVE_PORT, BINARY, bytes((0, 0, 0, 1))),
    ]


@pytest.mark.parametrize("raw", [b"\x01", GOOD_NAA[:-1], GOOD_NAA + b"\x01\x03\x00"])
def test_truncated_descriptor_fails_the_check(raw):
    with pytest.raises(Failed, match="overruns the page"):
        parse_designators(raw)
