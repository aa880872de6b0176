"""Build designation descriptors for VPD page 83h, including invalid ones."""

T10, EUI64, NAA, RELATIVE_PORT, NAME = 1, 2, 3, 4, 8
BINARY, ASCII, UTF8 = 1, 2, 3


def descriptor(kind: int, code_set: int, value: bytes, association: int = 0) -> bytes:
    return bytes((code_set, association << 4 | kind, 0, len(value))) + value


GOOD_NAA = descriptor(NAA, BINARY, bytes.fromhex("3000000000000001"))
GOOD_EUI = descriptor(EUI64, BINARY, bytes.fromhex("0200000000000001"))
GOOD_PORT = descriptor(RELATIVE_PORT, BINARY, bytes((0, 0, 0, 1)), association=1)
