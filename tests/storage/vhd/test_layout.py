"""Malformed VHDs are rejected with the structure and its offset, using little memory."""

import struct
import tracemalloc
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.vhd.create import ParentOfNew, new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import Footer, Header, checksum, parse_footer
from pyiscsi_target.storage.vhd.layout import MAX_BLOCKS, free_offsets, read_layout, sorted_entries
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    contents,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    write_bytes,
)

BLOCK = 16 * 512
SIZE = 5 * BLOCK
HEADER = 512
TABLE = 1536
MEMORY_MAX = 64 << 20


def seal(raw, start, length, field):
    """Store the correct checksum in the structure."""
    raw[start + field : start + field + 4] = bytes(4)
    value = checksum(bytes(raw[start : start + length]), field)
    struct.pack_into(">I", raw, start + field, value)


def with_footer(raw, offset, value):
    """Return the file with a field changed in both footers."""
    changed = bytearray(raw)
    for start in (0, len(raw) - 512):
        changed[start + offset : start + offset + len(value)] = value
        seal(changed, start, 512, Footer.CHECKSUM_OFFSET)
    return bytes(changed)


def with_header(raw, offset, value):
    changed = bytearray(raw)
    changed[HEADER + offset : HEADER + offset + len(value)] = value
    seal(changed, HEADER, 1024, Header.CHECKSUM_OFFSET)
    return bytes(changed)


def with_entry(raw, block, entry):
    changed = bytearray(raw)
    struct.pack_into(">I", changed, TABLE + block * 4, entry)
    return bytes(changed)


async def filled():
    """Return a dynamic disk of five blocks, three of which are allocated."""
    file = RecordingFile(small_dynamic(SIZE, BLOCK))
    disk = open_vhd(file)
    for block in (3, 0, 1):
        await write_bytes(disk, block * BLOCK, bytes([block + 1]) * BLOCK)
    await disk.close()
    return file.killed()


def assert_rejected(raw, message):
    file = RecordingFile(raw, "disk.vhd")
    with pytest.raises(StorageError, match=message) as caught:
        open_vhd(file)
    assert str(caught.value).startswith("disk.vhd: ")
    assert caught.value.fault is StorageFault.INVALID
    assert file.killed() == raw


FOOTER_FIELDS: list[tuple[int, bytes, str]] = [
    (12, struct.pack(">I", 0x20000), r"footer at byte \d+: version 2\.0"),
    (16, struct.pack(">Q", 0), "footer copy at byte 16: data offset 0"),
    (16, struct.pack(">Q", 1 << 63), "data offset 9223372036854775808 is invalid"),
    (16, struct.pack(">Q", 700), "data offset 700"),
    (16, struct.pack(">Q", 1024), "dynamic disk header at byte 1024: the cookie"),
    (48, struct.pack(">Q", 0), "size 0 must be"),
    (48, struct.pack(">Q", 513), "size 513 must be"),
    (48, struct.pack(">Q", (1 << 64) - 512), "size 16384 PiB must be"),
    (48, struct.pack(">Q", SIZE + BLOCK), "5 table entries, expected 6 to"),
    (60, struct.pack(">I", 1), "disk type 1"),
    (84, b"\1", "saved state"),
]


@pytest.mark.parametrize(("offset", "value", "message"), FOOTER_FIELDS)
def test_invalid_footer_field_is_rejected(offset, value, message):
    assert_rejected(with_footer(small_dynamic(SIZE, BLOCK), offset, value), message)


def test_truncated_fixed_disk_is_rejected():
    raw = contents(new_fixed(SIZE))
    assert_rejected(
        raw[512:], f"footer at byte {SIZE - 512 + 48}: current size {SIZE} does not fit"
    )


@pytest.mark.parametrize("length", [0, 1, 510])
def test_file_shorter_than_a_footer_is_rejected(length):
    assert_rejected(bytes(length), "the file has only")


@pytest.mark.parametrize("length", [511, 512, 4096])
def test_file_without_a_footer_is_rejected(length):
    assert_rejected(bytes(length), "footer at byte .*: the cookie is not 'conectix'")


@pytest.mark.parametrize(
    ("offset", "value", "message"),
    [
        (16, struct.pack(">Q", 0), "dynamic disk header at byte 528: invalid table offset 0"),
        (16, struct.pack(">Q", 1 << 62), "the table ends at"),
        (16, struct.pack(">Q", 512), "overlaps"),
        (16, struct.pack(">Q", 1537), "table offset 1537"),
        (24, struct.pack(">I", 7), "dynamic disk header at byte 536: version 0.7"),
        (28, struct.pack(">I", 4), "4 table entries, expected 5"),
        (28, struct.pack(">I", 0xFFFFFFFF), "4294967295 table entries"),
        (32, struct.pack(">I", 0), "block size 0"),
        (32, struct.pack(">I", 256), "block size 256"),
        (32, struct.pack(">I", 0x80000001), "block size 2147483649"),
        (32, struct.pack(">I", 512), "5 table entries, expected 80"),
    ],
)
def test_invalid_header_field_is_rejected(offset, value, message):
    assert_rejected(with_header(small_dynamic(SIZE, BLOCK), offset, value), message)


def test_header_with_a_wrong_checksum_is_rejected():
    raw = bytearray(small_dynamic(SIZE, BLOCK))
    raw[HEADER + 900] ^= 1
    assert_rejected(bytes(raw), "dynamic disk header at byte 548: the checksum is")


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        (0, r"block allocation table at byte 1552: block 4 at byte 0 overlaps the footer copy"),
        (1, "overlaps the dynamic disk header"),
        (3, "overlaps the block allocation table"),
        (0xFFFFFFFE, "is beyond the end of the file"),
    ],
)
def test_block_over_metadata_or_beyond_the_file_is_rejected(entry, message):
    raw = small_dynamic(SIZE, BLOCK)
    roomy = raw[:-512] + bytes(4 * BLOCK) + raw[-512:]
    assert_rejected(with_entry(roomy, 4, entry), message)


async def test_overlapping_blocks_are_rejected():
    raw = await filled()
    (first,) = struct.unpack_from(">I", raw, TABLE)
    for entry in (first, first + 1, first + 16, first - 16):
        assert_rejected(with_entry(raw, 4, entry), "overlaps|beyond the end")
    assert_rejected(with_entry(raw, 4, first), "block 0 at byte .* overlaps another")


async def test_block_over_the_footer_is_rejected():
    raw = await filled()
    assert_rejected(with_entry(raw, 4, (len(raw) - 512) // 512 - 16), "overlaps")


def make_child():
    parent = contents(new_fixed(SIZE))
    return small_child(SIZE, BLOCK, parse_footer(parent[-512:])), open_parent(parent)


@pytest.mark.parametrize(
    ("offset", "value", "message"),
    [
        (8, struct.pack(">I", 1 << 20), "parent locator 'W2ru' at byte .*1048576 bytes"),
        (8, struct.pack(">I", 0xFFFF), "parent locator 'W2ru'"),
        (16, struct.pack(">Q", 1 << 63), "parent locator 'W2ru' at byte 9223372036854775808"),
        (16, struct.pack(">Q", 100), "overlaps|footer copy"),
    ],
)
def test_invalid_parent_locator_is_rejected(offset, value, message):
    raw, _ = make_child()
    assert_rejected(with_header(raw, 576 + offset, value), message)


FIELDS = st.one_of(
    st.tuples(
        st.just("footer"),
        st.sampled_from([(8, 4), (12, 4), (16, 8), (24, 4), (28, 4), (32, 4), (36, 4), (40, 8),
                         (48, 8), (56, 2), (58, 1), (59, 1), (60, 4), (68, 16), (84, 1)]),
    ),
    st.tuples(
        st.just("header"),
        st.sampled_from([(8, 8), (16, 8), (24, 4), (28, 4), (32, 4), (40, 16), (56, 4), (64, 64),
                         *((576 + 24 * number + at, width) for number in range(3)
                           for at, width in ((0, 4), (4, 4), (8, 4), (16, 8)))]),
    ),
    st.tuples(st.just("table"), st.tuples(st.integers(0, 4), st.just(4))),
    st.tuples(st.just("anything"), st.tuples(st.integers(0, 4095), st.just(2))),
)  # fmt: skip
NUMBERS = st.one_of(
    st.integers(0, (1 << 64) - 1),
    st.sampled_from([0, 1, 2, 3, 4, 511, 512, 513, BLOCK, SIZE, 1 << 31, 1 << 32, (1 << 64) - 1]),
    st.integers(0, 200),
)


def change(raw, what, where, number):
    at, width = where
    value = (number % (1 << 8 * width)).to_bytes(width)
    if what == "footer":
        return with_footer(raw, at, value)
    if what == "header":
        return with_header(raw, at, value)
    if what == "table":
        return with_entry(raw, at, number % (1 << 32))
    return raw[:at] + value + raw[at + width :]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("kind", ["fixed", "dynamic", "child"])
@given(changes=st.lists(st.tuples(FIELDS, NUMBERS), min_size=1, max_size=3))
async def test_random_field_values_give_a_storage_error_or_a_readable_disk(kind, changes):
    find = None
    raw = contents(new_fixed(SIZE)) if kind == "fixed" else await filled()
    if kind == "child":
        raw, find = make_child()
    for (what, where), number in changes:
        raw = change(raw, what, where, number)
    file = RecordingFile(raw, "disk.vhd")
    file.space_bytes = len(raw) + 65536  # limits how much the file can grow
    try:
        disk = open_vhd(file, find_parent=find)
    except StorageError as error:
        if "disk.vhd" not in str(error):
            raise
        return
    assert len(await read_all(disk, 0, min(disk.size_bytes, SIZE))) <= SIZE
    await disk.close()


def huge(entries, block, table):
    """Read a sparse dynamic disk with this table. Return the peak memory and the entry count."""
    size = entries * block
    new = new_dynamic(1 << 30, 2 << 20)
    raw = contents(new)
    raw = with_footer(raw, 48, struct.pack(">Q", size))
    raw = with_header(raw, 28, struct.pack(">II", entries, block))
    file_bytes = 4 << 40

    def read(offset, length):
        if offset == TABLE:
            return table(length)
        if offset >= file_bytes - 512:
            return raw[-512:]
        return raw[offset : offset + length].ljust(length, b"\0")

    tracemalloc.start()
    try:
        layout = read_layout(read, file_bytes, "huge.vhd")
        return tracemalloc.get_traced_memory()[1], len(layout.table)
    finally:
        tracemalloc.stop()


@pytest.mark.exhaustive
def test_the_largest_table_takes_little_memory():
    peak, entries = huge(MAX_BLOCKS, 512 << 10, lambda length: b"\xff" * length)
    assert entries == MAX_BLOCKS
    assert peak < MEMORY_MAX


@pytest.mark.exhaustive
def test_a_full_table_is_checked_in_little_memory():
    entries = (1 << 40) >> 21
    stride = 4096 + 1

    def table(length):
        sectors = array("I", (10000 + number * stride for number in reversed(range(entries))))
        sectors.byteswap()
        return sectors.tobytes()

    peak, found = huge(entries, 2 << 20, table)
    assert found == entries
    assert peak < MEMORY_MAX


def test_entries_are_sorted_in_runs(monkeypatch):
    monkeypatch.setattr("pyiscsi_target.storage.vhd.layout.SORT_BLOCKS", 3)
    table = array("I", [7, 0xFFFFFFFF, 3, 9, 1, 0xFFFFFFFF, 5])
    assert list(sorted_entries(table)) == [1, 3, 5, 7, 9]


@pytest.mark.parametrize(("creator", "before"), [(b"win ", 1), (b"tap\0", 0)])
async def test_free_offsets_are_the_gaps_between_blocks(creator, before):
    """XenServer keeps its BATMAP before the first block."""
    raw = with_footer(await filled(), 28, creator)
    layout = read_layout(lambda offset, length: raw[offset : offset + length], len(raw), "d")
    assert layout.footer_offset is not None
    assert free_offsets(layout, layout.footer_offset) == []
    first, second, third = sorted(entry for entry in layout.table if entry != 0xFFFFFFFF)
    layout.table[layout.table.index(second)] = 0xFFFFFFFF
    assert free_offsets(layout, layout.footer_offset) == [(second + 1) * 512]
    layout.table[layout.table.index(third)] = 0xFFFFFFFF
    assert len(free_offsets(layout, layout.footer_offset)) == 2
    layout.table[layout.table.index(first)] = 0xFFFFFFFF
    assert len(free_offsets(layout, layout.footer_offset)) == 3 * before


def test_child_without_a_parent_path_is_rejected():
    parent = ParentOfNew("", Footer(), ParentPaths())
    raw = contents(new_dynamic(SIZE, parent=parent))
    layout = read_layout(lambda offset, length: raw[offset : offset + length], len(raw), "c")
    assert layout.parent_paths == ParentPaths()
    assert_rejected(raw, "its parent '\\?' was not opened")
