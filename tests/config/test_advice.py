"""Warnings about valid configs."""

import os
import re

import pytest

from pyiscsi_target.config.load import load_config, warnings_of

TARGET = '[targets."iqn.2026-11.lab.example:x"]\n'
DISK = '[disks.a]\npath = "ram:"\nsize = "1 MiB"\n'
SOUND = DISK + TARGET + 'luns = { 0 = "a" }\ninitiators = ["*"]\n'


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
        (SOUND.replace("0 =", "1 ="), "5: targets.*luns: has no LUN 0"),
        (
            SOUND.replace("*", "iqn.2026-11.lab.example:a_b"),
            r"6: targets.*initiators\[0\]: .*prohibits: _;",
        ),
        (SOUND + '[disks.b]\npath = "b"\n', "7: disks.b: is not used by any target"),
        (
            '[server]\nadvertise = ["10.0.2.2:3260"]\n' + SOUND,
            r"2: server.advertise\[0\]: 10.0.2.2:3260 has no effect",
        ),
        (SOUND.replace('"*"', '"0.0.0.0"'), r"6: targets.*initiators\[0\]: .* write '0.0.0.0/0'"),
        (
            SOUND.replace('"ram:"\nsize = "1 MiB"', '"a.vhd"\nkind = "fixed"\nsize = "3 TiB"'),
            r"4: disks.a.size: .* \(2040 GiB\); use a .vhdx image",
        ),
        (TARGET + 'initiators = ["*"]\n', "1: targets.*luns: is empty"),
        (
            SOUND.replace('["*"]', '[{ name = "iqn.*", luns = {} }, "*"]'),
            r"6: targets.*initiators\[0\].luns: is empty",
        ),
    ],
)
def test_one_warning(tmp_path, text, warning):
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
def test_values_that_may_mean_something_else(tmp_path, line, warning):
    (found,) = warnings(tmp_path, SOUND.replace('size = "1 MiB"', line))
    assert re.match(warning, found)


def test_a_good_config_has_no_warnings(tmp_path):
    assert warnings(tmp_path, SOUND) == []


@pytest.mark.skipif(os.name != "posix", reason="permission bits are POSIX")
@pytest.mark.parametrize(
    ("mode", "secret", "doubts"),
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
def test_secret_files(tmp_path, mode, secret, doubts):
    path = tmp_path / "secret"
    path.write_text(secret)
    path.chmod(mode)
    found = warnings(tmp_path, SOUND + 'chap = { user = "x", secret_file = "secret" }\n')
    assert len(found) == len(doubts)
    for doubt, warning in zip(doubts, found, strict=True):
        assert doubt in warning
        assert warning.startswith('7: targets."iqn.2026-11.lab.example:x".chap.secret_file: ')
        assert secret not in warning


@pytest.mark.skipif(os.name != "posix", reason="permission bits are POSIX")
def test_the_warning_names_one_of_several_secret_files(tmp_path):
    for name, mode in (("good", 0o600), ("bad", 0o644)):
        (tmp_path / name).write_text(f"12-to-16-{name}")
        (tmp_path / name).chmod(mode)
    chaps = ",\n".join(f'{{ user = "x", secret_file = "{name}" }}' for name in ("good", "bad"))
    (found,) = warnings(tmp_path, f"{SOUND}chap = [{chaps}]\n")
    assert found.startswith("8: targets.")
    assert ".chap[1].secret_file: is readable by other users" in found


@pytest.mark.parametrize(
    ("secret", "doubt"),
    [
        (b"a-good-secret \r\n", "ends with a space, which is treated as part"),  # `echo` of cmd.exe
        (b"a-good-secret\t", "ends with a tab"),
        (b" a-good-secret", "begins with a space"),
        (b'"a-good-secret"\n', "has quotes around the secret"),
        ("\u201ca-secret\u201d".encode(), "has quotes around the secret"),
        (b"cluster\tsecret\n", "contains a tab"),
        (b"it's a secret\n", None),
    ],
)
def test_what_is_in_a_secret_by_mistake(tmp_path, secret, doubt):
    """Every login would fail, and nobody sees a blank at the end of a file."""
    path = tmp_path / "secret"
    path.write_bytes(secret)
    path.chmod(0o600)
    found = warnings(tmp_path, SOUND + 'chap = { user = "x", secret_file = "secret" }\n')
    assert [doubt is not None and doubt in warning for warning in found] == (
        [True] if doubt else []
    )
