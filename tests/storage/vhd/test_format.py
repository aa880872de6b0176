"""VHD structures, compared with the specification and with QEMU."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.storage.blocks.chain import ParentPaths
from pyiscsi_target.storage.vhd.format import (
    LARGEST_GEOMETRY,
    DamagedError,
    DiskType,
    Footer,
    Geometry,
    Header,
    Locator,
    bitmap_bytes,
    decode_paths,
    encode_paths,
    geometry_of,
    locator_table,
    parse_footer,
    parse_header,
    stamp_of,
    unicode_name,
)
from tests.support.system.process import run_tool

GIB = 1 << 30
ID = bytes.fromhex("00112233445566778899aabbccddeeff")
FOOTER = Footer(
    data_offset=512,
    time_stamp=12345,
    original_size=1 << 29,
    disk_type=DiskType.DYNAMIC,
    unique_id=ID,
).resized(1 << 30)


def test_footer_round_trips():
    raw = FOOTER.pack()
    assert len(raw) == 512
    assert raw[:8] == b"conectix"
    assert parse_footer(raw) == FOOTER


def test_footer_fields_have_the_specified_offsets():
    raw = FOOTER.pack()
    assert raw[8:12] == bytes.fromhex("00000002")
    assert raw[12:16] == bytes.fromhex("00010000")
    assert int.from_bytes(raw[16:24]) == 512
    assert int.from_bytes(raw[24:28]) == 12345
    assert int.from_bytes(raw[40:48]) == 1 << 29
    assert int.from_bytes(raw[48:56]) == 1 << 30
    assert int.from_bytes(raw[60:64]) == 3
    assert raw[68:84] == ID


@given(st.integers(0, 511), st.integers(0, 7))
def test_any_flipped_bit_in_a_footer_is_detected(byte, bit):
    raw = bytearray(FOOTER.pack())
    raw[byte] ^= 1 << bit
    with pytest.raises(DamagedError):
        parse_footer(bytes(raw))


def test_header_round_trips():
    locators = [Locator(b"W2ru", 512, 20, 4096), Locator(b"W2ku", 512, 30, 4608)]
    header = Header(
        table_offset=1536,
        max_table_entries=77,
        parent_unique_id=ID,
        parent_time_stamp=99,
        parent_unicode_name=unicode_name("Elternplatte ü.vhd"),
        parent_locators=locator_table(locators),
        reserved_2=bytes(range(256)),
    )
    raw = header.pack()
    assert len(raw) == 1024
    assert raw[:16] == b"cxsparse" + b"\xff" * 8
    assert raw[64:68] == b"\0E\0l"
    assert parse_header(raw) == header
    assert header.locators == locators
    assert header.parent_name == "Elternplatte ü.vhd"


def test_long_parent_name_is_truncated_at_a_character_boundary():
    name = "x" * 254 + "\U0001f4be"  # the surrogates would be the 255th and 256th unit
    assert Header(parent_unicode_name=unicode_name(name)).parent_name == "x" * 254


@pytest.mark.parametrize(
    ("creator", "geometry", "size"),
    [
        (b"vpc ", Geometry(100, 16, 63), 100 * 16 * 63 * 512),
        (b"qemu", Geometry(100, 16, 63), 100 * 16 * 63 * 512),
        (b"qem2", Geometry(100, 16, 63), GIB),
        (b"win ", Geometry(100, 16, 63), GIB),
        (b"d2v ", Geometry(100, 16, 63), GIB),
        (b"tap\0", Geometry(100, 16, 63), GIB),
        (b"vbox", Geometry(100, 16, 63), GIB),
        (b"vpc ", LARGEST_GEOMETRY, GIB),
        (b"vpc ", Geometry(0, 16, 63), GIB),
        (b"vpc ", Geometry(65535, 16, 63), GIB),  # larger than the disk
    ],
)
def test_creator_decides_whether_the_geometry_limits_the_size(creator, geometry, size):
    footer = replace(FOOTER, creator_application=creator, **geometry._asdict())
    assert footer.minimum_size_bytes == size


@pytest.mark.parametrize(
    ("size_bytes", "geometry"),
    [
        (3 << 20, Geometry(90, 4, 17)),
        (1 << 30, Geometry(2080, 16, 63)),
        (200 * GIB, LARGEST_GEOMETRY),
        (33_000_000 * 512 * 2, Geometry(65476, 16, 63)),
    ],
)
def test_geometry_matches_known_values(size_bytes, geometry):
    assert geometry_of(size_bytes) == geometry


@given(st.integers(68 * 512, 3 << 40))
def test_a_geometry_fits_its_fields_and_covers_most_of_the_disk(size_bytes):
    found = geometry_of(size_bytes)
    assert found.cylinders <= 65535
    assert found.heads <= 16
    assert found.sectors_per_track <= 255
    covered = min(size_bytes, LARGEST_GEOMETRY.size_bytes)
    one_cylinder = found.heads * found.sectors_per_track * 512
    assert covered - one_cylinder < found.size_bytes <= covered


@pytest.mark.parametrize("mebibytes", [1, 7, 33, 520, 8000, 70000])
def test_qemu_computes_the_same_geometry(mebibytes, tmp_path):
    """Without `force_size` QEMU grows the disk until a geometry covers it exactly."""
    image = tmp_path / "q.vhd"
    run_tool(["qemu-img", "create", "-q", "-f", "vpc", image, f"{mebibytes}M"])
    footer = parse_footer(image.read_bytes()[-512:])
    assert geometry_of(footer.current_size) == footer.geometry


def test_bitmaps_are_whole_sectors():
    assert [bitmap_bytes(size) for size in (512, 2 << 20, 4 << 20, 256 << 20)] == [
        512, 512, 1024, 65536,
    ]  # fmt: skip


def test_time_stamps_count_from_2000():
    assert stamp_of(946684800) == 0
    assert stamp_of(946684800 + 5.5) == 5
    assert stamp_of(0) == 0


# Parent locators


def test_windows_locators_are_utf_16_little_endian():
    data = encode_paths(ParentPaths((".\\ü.vhd",), ("C:\\ü.vhd", "ignored")))
    assert data == {
        b"W2ru": b".\0\\\0\xfc\0.\0v\0h\0d\0",
        b"W2ku": b"C\0:\0\\\0\xfc\0.\0v\0h\0d\0",
    }
    assert decode_paths(data, "") == ParentPaths((".\\ü.vhd",), ("C:\\ü.vhd",))


def test_a_path_ends_with_its_first_nul():
    assert decode_paths({b"W2ru": "p.vhd\0junk".encode("utf-16-le")}, "").relative == ("p.vhd",)


def test_all_locator_codes_are_decoded_in_order_of_preference():
    paths = decode_paths(
        {
            b"Wi2k": b"C:\\ansi.vhd",
            b"Wi2r": b".\\ansi.vhd",
            b"MacX": b"file://localhost/dir/a%20b.vhd",
            b"W2ku": "C:\\wide.vhd".encode("utf-16-le"),
            b"W2ru": ".\\wide.vhd".encode("utf-16-le"),
            b"Mac ": b"\0\1\2",
        },
        "name.vhd",
    )
    assert paths.relative == (".\\wide.vhd", ".\\ansi.vhd")
    assert paths.absolute == ("C:\\wide.vhd", "/dir/a b.vhd", "C:\\ansi.vhd", "name.vhd")


def test_relative_xenserver_url_is_decoded():
    assert decode_paths({b"MacX": b"file://./base.vhd"}, "").relative == ("./base.vhd",)


def test_undecodable_locator_gets_replacement_characters():
    assert decode_paths({b"W2ru": b"\xff", b"MacX": b"\xff\xfe//["}, "").relative == ("\ufffd",)


def test_invalid_url_is_ignored():
    assert decode_paths({b"MacX": b"file://[x/p.vhd"}, "p.vhd") == ParentPaths((), ("p.vhd",))
