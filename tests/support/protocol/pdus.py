"""Encode, decode and build PDUs, for `peer.Peer` and `engine.EnginePeer`."""

import re
from typing import Any

from hypothesis import strategies as st

from pyiscsi_target.iscsi.constants import BHS_LENGTH, FINAL, IMMEDIATE, RESERVED_TAG, CommandFlag
from pyiscsi_target.iscsi.digest import DIGEST_LENGTH, digest
from pyiscsi_target.iscsi.pdu import (
    BY_OPCODE,
    DataOut,
    Pdu,
    ScsiCommand,
    TaskManagementRequest,
    decode,
)

Answer = tuple[Any, bytes]  # a decoded header and its data segment


def decode_stream(
    data: bytes, *, header_digest: bool = False, data_digest: bool = False
) -> list[Answer]:
    """Decode `data`, which must be complete PDUs, and check the digests."""
    answers: list[Answer] = []
    position = 0
    while position < len(data):
        header = data[position : position + BHS_LENGTH]
        position += BHS_LENGTH
        pdu: Any = decode(header)
        assert pdu.lengths >> 24 == 0, "a target sends no AHS"
        if header_digest:
            assert data[position : position + DIGEST_LENGTH] == digest(header)
            position += DIGEST_LENGTH
        length = pdu.lengths & 0xFFFFFF
        padded = length + 3 & ~3
        segment, position = data[position : position + padded], position + padded
        assert len(segment) == padded
        assert not any(segment[length:]), "padding is zero"
        if data_digest and length:
            assert data[position : position + DIGEST_LENGTH] == digest(segment)
            position += DIGEST_LENGTH
        answers.append((pdu, segment[:length]))
    return answers


def frame(
    pdu: Pdu,
    data: bytes = b"",
    ahs: bytes = b"",
    *,
    header_digest: bool = False,
    data_digest: bool = False,
) -> bytes:
    """Encode a PDU, and set its length fields."""
    pdu.lengths = len(ahs) // 4 << 24 | len(data)
    head = pdu.pack() + ahs
    segment = data + bytes(-len(data) % 4)
    parts = [head, digest(head) if header_digest else b"", segment]
    if data_digest and data:
        parts.append(digest(segment))
    return b"".join(parts)


READ = CommandFlag.READ
WRITE = CommandFlag.WRITE

_ITEM = re.compile(r"(\d*)([a-z])", re.IGNORECASE)
_WIDTH_BITS = {"B": 8, "H": 16, "I": 32, "Q": 64}


def _item_values(count: str, kind: str) -> st.SearchStrategy[Any]:
    if kind == "s":
        return st.binary(min_size=int(count), max_size=int(count))
    return st.integers(0, (1 << _WIDTH_BITS[kind]) - 1)


def pdus_of(cls: type[Pdu]) -> st.SearchStrategy[Pdu]:
    """Return a strategy for headers of one class, with arbitrary values in every field."""
    items = [item for item in _ITEM.findall(cls.LAYOUT.format) if item[1] != "x"]
    return st.tuples(*(_item_values(*item) for item in items)).map(lambda values: cls(*values))


def any_pdu() -> st.SearchStrategy[Pdu]:
    """Return a strategy for headers of any class, with or without the I bit."""

    def with_opcode(pdu: Any, immediate: bool) -> Pdu:
        pdu.opcode = pdu.OPCODE | (IMMEDIATE if immediate else 0)
        return pdu

    one = st.sampled_from(list(BY_OPCODE.values())).flatmap(pdus_of)
    return st.builds(with_opcode, one, st.booleans())


def read_command(itt: int, cdb: bytes, expected_length: int, **fields: Any) -> ScsiCommand:
    """Return a SCSI Command that reads."""
    return ScsiCommand(
        flags=FINAL | READ,
        itt=itt,
        cdb=cdb.ljust(16, b"\0"),
        expected_data_transfer_length=expected_length,
        **fields,
    )


def write_command(
    itt: int, cdb: bytes, expected_length: int, *, final: bool = True, **fields: Any
) -> ScsiCommand:
    """Return a SCSI Command that writes. Without `final`, unsolicited Data-Out follows."""
    return ScsiCommand(
        flags=(FINAL if final else 0) | WRITE,
        itt=itt,
        cdb=cdb.ljust(16, b"\0"),
        expected_data_transfer_length=expected_length,
        **fields,
    )


def data_out(
    itt: int, offset: int, data_sn: int = 0, ttt: int = RESERVED_TAG, *, final: bool = True
) -> DataOut:
    """Return a Data-Out header. It is unsolicited unless it has a TTT."""
    return DataOut(
        flags=FINAL if final else 0, itt=itt, ttt=ttt, data_sn=data_sn, buffer_offset=offset
    )


def immediate(pdu: Any) -> Any:
    """Set the I bit of a PDU, and return it."""
    pdu.opcode |= IMMEDIATE
    return pdu


def manage(function: int, itt: int, **fields: Any) -> TaskManagementRequest:
    """Return a Task Management Request."""
    return TaskManagementRequest(flags=FINAL | function, itt=itt, **fields)
