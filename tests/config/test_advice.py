"""Warnings about valid configs."""

import os
import re

import pytest

from pyiscsi_target.config.load import load_config, warnings_of

TARGET = '[targets."iqn.2026-11.lab.example:x"]\n'
DISK = '[disks.a]\npath = "ram:"\nsize = "1 MiB"\n'
VALID = DISK + TARGET + 'luns = { 0 = "a" }\ninitiators = ["*"]\n'


def warnings(directory, text):
    path = directory / "config.toml"
    path.write_text(text)
    return [
        f"{warning.line}: {warning.key}: {warning.message}"
        for warning in warnings_of(load_config(path), path)
    ]


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("", "None: : has no targets"),
        (
            DISK + TARGET + 'luns = { 0 = "a" }\n',
            '4: targets."iqn.2026-11.lab.example:x": allows no initiators',
        ),
        (VALID.replace("0 =", "1 ="), "5: targets.*luns: has no LUN 0"),
        (
            VALID.replace("*", "iqn.2026-11.lab.example:a_b"),
            r"6: targets.*initiators\[0\]: .*prohibits: _;",
        ),
        (VALID + '[disks.b]\npath = "b"\n', "7: disks.b: is not used by any target"),
        (
            '[server]\nadvertise = ["10.0.2.2:3260"]\n' + VALID,
            r"2: server.advertise\[0\]: 10.0.2.2:3260 has no effect",
        ),
        (VALID.replace('"*"', '"0.0.0.0"'), r"6: targets.*initiators\[0\]: .* write '0.0.0.0/0'"),
        (
            VALID.replace('"ram:"\nsize = "1 MiB"', '"a.vhd"\nkind = "fixed"\nsize = "3 TiB"'),
            r"4: disks.a.size: .* \(2040 GiB\); use a .vhdx image",
        ),
        (TARGET + 'initiators = ["*"]\n', "1: targets.*luns: is empty"),
        (
            VALID.replace('["*"]', '[{ name = "iqn.*", luns = {} }, "*"]'),
            r"6: targets.*initiators\[0\].luns: is empty",
        ),
    ],
)
def test_questionable_config_gets_one_warning(tmp_path, text, warning):
    found = warnings(tmp_path, text)
    assert len(found) == 1
    assert re.match(warning, found[0]), found


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("size = 40960", "3: disks.a.size: .* only 40 KiB; write '40960 MiB'"),
        ('size = "2 MiB"\nmax_throughput = "100 Mb/s"', "4: disks.a.max_t.* write '12.5 MB/s'"),
    ],
)
def test_ambiguous_value_gets_a_warning(tmp_path, line, warning):
    (found,) = warnings(tmp_path, VALID.replace('size = "1 MiB"', line))
    assert re.match(warning, found)


def test_a_good_config_has_no_warnings(tmp_path):
    assert warnings(tmp_path, VALID) == []


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX file modes")
@pytest.mark.parametrize(
    ("mode", "secret", "expected_warnings"),
    [
        (0o600, "12-to-16-good", []),
        (0o640, "12-to-16-good", ["is readable by other users (mode 0640); run: chmod 600"]),
        (
            0o600,
            "seventeen-letters",
            ["contains a secret of 17 bytes; Windows accepts only 12 to 16"],
        ),
    ],
)
def test_readable_or_overlong_secret_file_gets_a_warning(tmp_path, mode, secret, expected_warnings):
    path = tmp_path / "secret"
    path.write_text(secret)
    path.chmod(mode)
    found = warnings(tmp_path, VALID + 'chap = { user = "x", secret_file = "secret" }\n')
    assert len(found) == len(expected_warnings)
    for expected, warning in zip(expected_warnings, found, strict=True):
        assert expected in warning
        assert warning.startswith('7: targets."iqn.2026-11.lab.example:x".chap.secret_file: ')
        assert secret not in warning


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX file modes")
def test_the_warning_names_one_of_several_secret_files(tmp_path):
    for name, mode in (("good", 0o600), ("bad", 0o644)):
        (tmp_path / name).write_text(f"12-to-16-{name}")
        (tmp_path / name).chmod(mode)
    chaps = ",\n".join(f'{{ user = "x", secret_file = "{name}" }}' for name in ("good", "bad"))
    (found,) = warnings(tmp_path, f"{VALID}chap = [{chaps}]\n")
    assert found.startswith("8: targets.")
    assert ".chap[1].secret_file: is readable by other users" in found


@pytest.mark.parametrize(
    ("secret", "expected"),
    [
        (b"a-good-secret \r\n", "ends with a space, which is treated as part"),  # cmd.exe's `echo`
        (b"a-good-secret\t", "ends with a tab"),
        (b" a-good-secret", "begins with a space"),
        (b'"a-good-secret"\n', "has quotes around the secret"),
        ("\u201ca-secret\u201d".encode(), "has quotes around the secret"),
        (b"cluster\tsecret\n", "contains a tab"),
        (b"it's a secret\n", None),
    ],
)
def test_stray_characters_in_a_secret_get_a_warning(tmp_path, secret, expected):
    """Every login would fail, and a trailing space is hard to see."""
    path = tmp_path / "secret"
    path.write_bytes(secret)
    path.chmod(0o600)
    found = warnings(tmp_path, VALID + 'chap = { user = "x", secret_file = "secret" }\n')
    assert [expected is not None and expected in warning for warning in found] == (
        [True] if expected else []
    )


@pytest.mark.parametrize(
    ("portals", "is_split"),
    [('"192.0.2.1", "198.51.100.1"', True), ('"0.0.0.0", "[::]"', False), ('"192.0.2.1"', False)],
)
def test_several_connections_need_the_wildcard_portal_for_two_networks(tmp_path, portals, is_split):
    text = f"[server]\nportals = [{portals}]\n{VALID}connections_per_session = 2\n"
    assert any("portal group" in warning for warning in warnings(tmp_path, text)) == is_split
