"""CRC32C digests of headers and data segments (RFC 7143 sections 11.2.3 and 13.1)."""

from struct import Struct

from crc32c import crc32c

DIGEST_LENGTH = 4

_DIGEST = Struct("<I")  # the only little-endian number in iSCSI


def digest(*parts: bytes | bytearray | memoryview) -> bytes:
    """Return the digest that follows `parts` on the wire."""
    value = 0
    for part in parts:
        value = crc32c(part, value)
    return _DIGEST.pack(value)


def matches(
    covered: bytes | bytearray | memoryview, wire: bytes | bytearray | memoryview, offset: int
) -> bool:
    """Whether the digest at `offset` of `wire` matches `covered`."""
    return bool(crc32c(covered) == _DIGEST.unpack_from(wire, offset)[0])
