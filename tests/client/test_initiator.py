"""The initiator's identity and login parameters."""

import pytest

from pyiscsi_target.client import Credentials, Initiator, Limits

ISID = bytes.fromhex("400001370000")


def test_default_isid_is_random():
    first, second = Initiator(), Initiator()
    assert first.isid != second.isid
    assert first.isid[0] >> 6 == 0b10  # T: random (RFC 7143 section 11.12.5)


def test_port_name_has_the_initiator_name_and_the_isid():
    assert Initiator("iqn.2026-11.x:a", ISID).port_name == "iqn.2026-11.x:a,i,0x400001370000"


@pytest.mark.parametrize(
    ("initiator", "header", "data"),
    [
        (Initiator(), "None", "None"),
        (Initiator(header_digest=True), "CRC32C", "None"),
        (Initiator(data_digest=True), "None", "CRC32C"),
        (Initiator(limits=Limits(data_digest="CRC32C,None")), "CRC32C,None", "CRC32C,None"),
    ],
)
def test_digest_options_set_the_offered_values(initiator, header, data):
    limits = initiator.settings(None).limits
    assert (limits.header_digest, limits.data_digest) == (header, data)


def test_settings_carry_the_names_isid_and_credentials():
    credentials = Credentials("a", b"b")
    settings = Initiator("iqn.2026-11.x:a", ISID, credentials).settings("iqn.2026-11.x:t")
    assert (settings.initiator_name, settings.target_name) == ("iqn.2026-11.x:a", "iqn.2026-11.x:t")
    assert (settings.isid, settings.credentials) == (ISID, credentials)


def test_a_transport_id_names_the_port():
    """SPC-5 clause 7.6.4.6: format 01b, protocol 5h, name with ISID, zeroes to a multiple of 4."""
    name = b"iqn.2026-11.x:a,i,0x" + ISID.hex().encode()
    assert Initiator("iqn.2026-11.x:a", ISID).transport_id == b"\x45\0\0\x24" + name.ljust(
        36, b"\0"
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"isid": bytes(5)}, "5 bytes instead of 6"),
        ({"queue_depth": 0}, "queue_depth must be at least 1"),
    ],
)
def test_invalid_field_is_rejected(fields, message):
    with pytest.raises(ValueError, match=message):
        Initiator(**fields)


def test_no_secret_is_shown():
    assert "hidden" not in repr(Initiator(credentials=Credentials("a", b"hidden", "b", b"hidden")))
