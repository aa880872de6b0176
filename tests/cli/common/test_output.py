"""Tables on a terminal and in a pipe."""

import io
import os
import subprocess
import sys

import pytest
from rich.console import Console

from pyiscsi_target.cli.common.output import print_table
from tests.support.servers.server import PROGRAM
from tests.support.storage.images import MIB
from tests.support.system.process import run_tool

NAME = "iqn.2026-11.lab.example:a:rather-long-name-that-must-stay-whole"
TITLES = ("Target", "LUNs", "Initiators")
ROWS = [(NAME, ("0: quorum, 1 GiB", "1: data, 10 GiB"), "iqn.[ab]*"), ("iqn.x", "none", "nobody")]


def printed(*, terminal, width):
    stream = io.StringIO()
    console = Console(file=stream, force_terminal=terminal, width=width, color_system=None)
    print_table(TITLES, ROWS, console)
    return stream.getvalue()


def test_plain_columns_have_no_width_limit():
    lines = [line.split(maxsplit=1) for line in printed(terminal=False, width=20).splitlines()]
    assert [line[0] for line in lines] == ["Target", NAME, "1:", "iqn.x"]
    assert lines[1][1].split("  ")[0] == "0: quorum, 1 GiB"


@pytest.mark.parametrize("text", [NAME, "0: quorum, 1 GiB", "iqn.[ab]*"])
def test_wide_terminal_shows_every_cell_in_full(text):
    assert text in printed(terminal=True, width=160)


def test_a_table_that_does_not_fit_has_a_line_for_each_cell():
    """A truncated or wrapped name cannot be copied."""
    assert printed(terminal=True, width=60).splitlines() == [
        f"Target      {NAME}",
        "LUNs        0: quorum, 1 GiB",
        "            1: data, 10 GiB",
        "Initiators  iqn.[ab]*",
        "",
        "Target      iqn.x",
        "LUNs        none",
        "Initiators  nobody",
    ]


@pytest.mark.slow
def test_characters_missing_from_the_output_encoding_are_escaped(tmp_path):
    """On Windows, redirected output uses the local code page, here cp1252."""
    image = tmp_path / "数据.img"
    image.write_bytes(b"data" * (MIB // 4) + bytes(MIB))
    env = {"PYTHONIOENCODING": "cp1252:surrogateescape", "PYTHONUTF8": "0"}
    printed_text = run_tool([sys.executable, "-m", PROGRAM, "disk", "info", image], env=env).stdout
    assert r"\u6570\u636e.img" in printed_text
    assert "[####" in printed_text


PRINT_LIKE_WINDOWS = """
import locale, sys
from pyiscsi_target.cli.common.output import echo, prepare_output

locale.getencoding = lambda: "cp1252"
platform, sys.platform = sys.platform, "win32"
prepare_output()
sys.platform = platform
echo("\\xfc\\u65e5")
echo("\\xfc\\u65e5", err=True)
"""


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(
    ("options", "variables", "encoding"),
    [
        ((), {}, "cp1252"),
        ((), {"PYTHONUTF8": "1"}, "utf-8"),
        ((), {"PYTHONIOENCODING": "cp850"}, "cp850"),
        ((), {"PYTHONIOENCODING": ":backslashreplace"}, "cp1252"),
        (("-E",), {"PYTHONUTF8": "1"}, "cp1252"),
    ],
)
def test_pipes_on_windows_use_the_ansi_code_page_unless_the_user_chooses(
    options, variables, encoding
):
    command = [sys.executable, "-X", "utf8", *options, "-c", PRINT_LIKE_WINDOWS]
    env = os.environ | {"PYTHONUTF8": "", "PYTHONIOENCODING": ""} | variables
    done = subprocess.run(command, env=env, capture_output=True, check=True)
    expected = "ü日".encode(encoding, "backslashreplace")
    assert (done.stdout.strip(), done.stderr.strip()) == (expected, expected)


@pytest.mark.slow
def test_image_never_gets_the_descriptor_of_a_closed_stream(tmp_path):
    """Output from libraries would corrupt it. A service may start without standard streams."""
    code = """
import sys
from pyiscsi_target.cli.common.output import prepare_output

prepare_output()
print("lost", file=sys.stderr)
with open(sys.argv[1], "w") as image:
    image.write(f"{image.fileno()} {sys.stdout.isatty()}")
"""
    image = tmp_path / "image"
    without_streams = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]
    run_tool([*without_streams, sys.executable, "-c", code, image])
    number, is_terminal = image.read_text().split()
    assert int(number) > 2
    assert is_terminal == "False"
