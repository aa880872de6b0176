"""Sizes, endpoints, networks and secrets."""

from pathlib import Path

import pytest

from pyiscsi_target.config.values import (
    Endpoint,
    Secret,
    format_size,
    parse_disk_size,
    parse_endpoint,
    parse_network,
    parse_size,
    parse_throughput,
    read_secret,
    throughput_warning,
)
from pyiscsi_target.iscsi.constants import ISCSI_PORT


@pytest.mark.parametrize(
    ("value", "size_bytes"),
    [
        (512, 512),
        ("512", 512),
        ("512 B", 512),
        ("1 KiB", 1024),
        ("1k", 1024),
        ("10G", 10 * 2**30),
        ("10 GiB", 10 * 2**30),
        ("10 gib", 10 * 2**30),
        ("10 GB", 10 * 10**9),
        ("1.5 GiB", 3 * 2**29),
        ("64TiB", 64 * 2**40),
        (" 1 MiB ", 2**20),
        ("10,5 GiB", 21 * 2**29),
        ("10\u00a0GiB", 10 * 2**30),
        ("0.3 KiB", 308),
        ("20Gi", 20 * 2**30),
    ],
)
def test_size_is_parsed_in_every_notation(value, size_bytes):
    assert parse_size(value) == size_bytes


@pytest.mark.parametrize(
    "value",
    [
        "",
        "GiB",
        "1 Gibi",
        "-1",
        "1e9",
        "0x200",
        0,
        -512,
        True,
        1.5,
        None,
        [512],
        "1,024 GiB",
        "\u0661",
    ],
)
def test_invalid_size_is_rejected_with_a_hint(value):
    with pytest.raises(ValueError, match=r"; write"):
        parse_size(value)


@pytest.mark.parametrize(
    ("value", "size_bytes"),
    [
        ("500 MB", 500_002_816),
        ("1.1 GiB", 1_181_118_464),  # as `status` prints it
        ("64 KB", 64_000),  # already a multiple of 512, and such a disk may exist
        ("1 GiB", 2**30),
        (20480, 20480),
        ("20480", 20480),
        ("1048577", 1048577),
    ],
)
def test_disk_size_is_rounded_to_whole_blocks(value, size_bytes):
    assert parse_disk_size(value) == size_bytes


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("1 000 GB", "1000 GB"),
        ("2\u202f500,5 MB", "2500,5 MB"),
        ("1.500.000", "1500000"),
        ("20 Go", "20 GB"),
        ("20 Mio", "20 MiB"),
        ("3 terabytes", "3 TB"),
        ("1.5 gibibytes", "1.5 GiB"),
    ],
)
def test_foreign_size_notation_gets_a_corrected_hint(wrong, right):
    with pytest.raises(ValueError, match=f"; write '{right}'$"):
        parse_size(wrong)
    assert parse_size(right)


@pytest.mark.parametrize("value", [20, "500", 1000])
def test_tiny_disk_size_without_a_unit_is_rejected(value):
    with pytest.raises(ValueError, match=f"no unit; write '{value} GiB' or '{value} MiB'"):
        parse_disk_size(value)


def test_throughput_is_parsed_in_bytes_per_second():
    assert parse_throughput("50 MiB/s") == 50 * 2**20
    assert parse_throughput("50 mb/s") == parse_throughput("50 MB/s") == 50 * 10**6


@pytest.mark.parametrize(
    ("text", "bytes_per_second", "unambiguous"),
    [("400 Mb/s", 50_000_000, "50 MB/s"), ("2,5Gb/s", 312_500_000, "0.3125 GB/s")],
)
def test_throughput_in_bits_is_converted_with_a_warning(text, bytes_per_second, unambiguous):
    assert parse_throughput(text) == parse_throughput(unambiguous) == bytes_per_second
    assert f"write {unambiguous!r}" in str(throughput_warning(text))
    assert parse_size("400 Mb") == 400 * 10**6  # only throughputs count bits


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("50 MiB", "50 MiB/s"),
        ("80 Mbit/s", "10 MB/s"),
        ("1 Gbps", "0.125 GB/s"),
        ("20 MBps", "20 MB/s"),
        ("1 000 MB/s", "1000 MB/s"),
        ("0/s", "50 MiB/s"),
        ("/s", "50 MiB/s"),
        (50, "50 MiB/s"),
        (None, "50 MiB/s"),
    ],
)
def test_invalid_throughput_is_rejected_with_a_hint(wrong, right):
    with pytest.raises(ValueError, match=f"write a value like '{right}'"):
        parse_throughput(wrong)


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [(10 * 2**30, "10 GiB"), (3 * 2**29, "1.5 GiB"), (513, "513 B"), (2**20, "1 MiB")],
)
def test_size_is_formatted_in_binary_units(size_bytes, text):
    assert format_size(size_bytes) == text


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("0.0.0.0:3260", Endpoint("0.0.0.0", 3260)),
        ("127.0.0.1:0", Endpoint("127.0.0.1", 0)),
        ("[::]:3260", Endpoint("::", 3260)),
        ("[fe80::1%eth0]:1", Endpoint("fe80::1%eth0", 1)),
        ("192.0.2.1", Endpoint("192.0.2.1", ISCSI_PORT)),
        ("[::1]", Endpoint("::1", ISCSI_PORT)),
        ("localhost:9860", Endpoint("127.0.0.1", 9860)),
        ("Localhost", Endpoint("127.0.0.1", ISCSI_PORT)),
    ],
)
def test_endpoint_is_parsed_with_a_default_port(text, endpoint):
    assert parse_endpoint(text, ISCSI_PORT) == endpoint


@pytest.mark.parametrize("text", ["0.0.0.0:3260", "[::1]:3260", "127.0.0.1:0"])
def test_endpoint_round_trips_through_text(text):
    assert str(parse_endpoint(text)) == text


@pytest.mark.parametrize(
    ("text", "right"),
    [
        ("::1:3260", r"write it like '\[::1\]:3260'"),
        ("::1", r"write it like '\[::1\]:3260'"),
        ("lab1:3260", "has a host name instead of a numeric address; .* or the address of lab1"),
        ("http://127.0.0.1", "is a URL"),
        ("[::1]:3260 127.0.0.1", r"separately, like \['\[::1\]:3260', '127.0.0.1'\]"),
        (":3260", "numeric address"),
        ("[127.0.0.1]:3260", "brackets"),
        ("127.0.0.1:65536", "port"),
        ("127.0.0.1:", "port"),
        ("127.0.0.1:-1", "port"),
        ("[::1]3260", "numeric address"),
    ],
)
def test_invalid_endpoint_is_rejected_with_a_hint(text, right):
    with pytest.raises(ValueError, match=right):
        parse_endpoint(text, ISCSI_PORT)


def test_port_is_required_without_a_default():
    with pytest.raises(ValueError, match="needs a port"):
        parse_endpoint("127.0.0.1")


@pytest.mark.parametrize("text", ["192.0.2.7/32", "192.0.2.0/24", "2001:db8::/32", "::1/128"])
def test_network_round_trips_through_text(text):
    assert str(parse_network(text)) == text


def test_network_with_host_bits_is_rejected():
    with pytest.raises(ValueError, match=r"use '192\.0\.2\.0/24'"):
        parse_network("192.0.2.7/24")


@pytest.mark.parametrize(
    "content",
    [
        b"twelve-bytes",
        b"twelve-bytes\n",
        b"\xef\xbb\xbftwelve-bytes\r\n",
        "twelve-bytes\r\n".encode("utf-16"),
    ],
)
def test_the_line_end_is_not_part_of_a_secret(tmp_path, content):
    path = tmp_path / "secret"
    path.write_bytes(content)
    assert read_secret(path) == b"twelve-bytes"


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"eleven-byte", "11 bytes"),
        (b"", "is empty"),
        (b"twelve-bytes\0", "binary data"),
        (b"twelve-bytes\nmore", "one line"),
        pytest.param(b"x" * 5000, "larger than 4096 bytes", id="large"),
    ],
)
def test_invalid_secrets_are_not_shown(tmp_path, content, why):
    """RFC 7143 9.2.1: CHAP secrets shorter than 96 bits are rejected as a config error."""
    path = tmp_path / "secret"
    path.write_bytes(content)
    with pytest.raises(ValueError, match=why) as refusal:
        read_secret(path)
    assert "eleven-byte" not in str(refusal.value)


def test_missing_secret_file_is_an_error(tmp_path):
    with pytest.raises(ValueError, match="No such file"):
        read_secret(tmp_path / "none")


def test_a_secret_is_only_shown_by_reveal():
    secret = Secret(b"twelve-bytes", Path("secrets/x"))
    assert secret.reveal() == b"twelve-bytes"
    assert "twelve" not in f"{secret} {secret!r} {[secret]}"
    assert secret == Secret(b"twelve-bytes", Path("elsewhere"))
    assert hash(secret) == hash(Secret(b"twelve-bytes", Path("elsewhere")))
    assert secret != b"twelve-bytes"
