"""python iso.py LABEL BLOCKS writes LABEL.iso, a disc whose file LABEL.TXT holds the label."""

import struct
import sys
from pathlib import Path

BLOCK = 2048
DESCRIPTOR, TERMINATOR, LITTLE_TABLE, BIG_TABLE, ROOT, FILE = range(16, 22)  # their blocks


def both(code: str, number: int) -> bytes:
    """Encode a number in both byte orders."""
    return struct.pack(f"<{code}", number) + struct.pack(f">{code}", number)


def record(name: bytes, block: int, length: int) -> bytes:
    """Return a directory record (ECMA-119 clause 9.1)."""
    flags, date = 2 if block == ROOT else 0, bytes((126, 1, 1, 0, 0, 0, 0))
    body = b"\0" + both("I", block) + both("I", length) + date + bytes((flags, 0, 0)) + both("H", 1)
    body += bytes([len(name)]) + name + bytes(1 - len(name) % 2)
    return bytes([len(body) + 1]) + body


def image(label: bytes, blocks: int) -> bytes:
    root = record(b"\0", ROOT, BLOCK)
    primary = (
        b"\1CD001\1\0" + b" " * 32 + label.ljust(32) + bytes(8) + both("I", blocks) + bytes(32)
    )
    primary += both("H", 1) * 2 + both("H", BLOCK) + both("I", 10)
    primary += struct.pack("<I4x", LITTLE_TABLE) + struct.pack(">I4x", BIG_TABLE) + root
    primary += b" " * 623 + (b"0" * 16 + b"\0") * 4 + b"\1"  # no names and no dates
    content = (
        primary,
        b"\xffCD001\1",
        *(struct.pack(f"{order}BxIHxx", 1, ROOT, 1) for order in "<>"),
        root + record(b"\1", ROOT, BLOCK) + record(b"LABEL.TXT;1", FILE, len(label)),
        label,
    )
    data = bytes(DESCRIPTOR * BLOCK) + b"".join(one.ljust(BLOCK, b"\0") for one in content)
    return data.ljust(blocks * BLOCK, b"\0")


if __name__ == "__main__":
    Path(f"{sys.argv[1]}.iso").write_bytes(image(sys.argv[1].encode(), int(sys.argv[2])))
