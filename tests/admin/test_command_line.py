"""Lines to paste into a shell."""

import shlex
import subprocess

import pytest

from pyiscsi_target.admin.command_line import command_line

WORDS = [
    "",
    "a b",
    "it's",
    "$(id)`id`",
    "-n",
    "*",
    "a\nb",
    "\x1b[2J'\\",
    "\u202eabc",
    "é\udcff",
    "!x",
]


@pytest.mark.parametrize("word", WORDS)
def test_bash_parses_the_quoted_words_unchanged(word):
    line = command_line("status", word)
    assert line.isprintable()
    shell = ["bash", "-c", f"pyiscsi-target() {{ printf '%s\\0' \"$@\"; }}; {line}"]
    output = subprocess.run(shell, capture_output=True, check=True).stdout
    assert output.split(b"\0")[:-1] == [b"status", word.encode(errors="surrogateescape")]


def test_ordinary_words_are_not_quoted():
    assert shlex.split(command_line("a", "b c")) == ["pyiscsi-target", "a", "b c"]
    assert command_line("disk", "/srv/a.img") == "pyiscsi-target disk /srv/a.img"
