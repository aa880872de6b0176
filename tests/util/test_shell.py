"""Lines to paste into a shell."""

import json
import shlex
import subprocess
import sys

import pytest

from pyiscsi_target.admin.control.command_line import command_line
from tests.support.system.process import run_tool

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


@pytest.mark.slow
def test_powershell_passes_the_quoted_words_unchanged(tmp_path, monkeypatch):
    words = [word for word in WORDS if "\udcff" not in word]
    words += [
        "a,b",
        "@a",
        "-a.b",
        "1e3",
        "8MB",
        "a\u2019;b",
        "a\u201d;b",
        '"&b',
        "\U000e0041",
    ]
    words += ["%PATH%", "$env:PATH", r"C:\Büro 1\it's.toml", r"\\nas\c$\a", "#a", "a;b", "(a)"]
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        line = command_line(*words)
    assert line.isprintable()
    (tmp_path / "words.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))")
    line = line.replace("pyiscsi-target", f"& '{sys.executable}' '{tmp_path / 'words.py'}'")
    (tmp_path / "line.ps1").write_text(line, encoding="utf-8-sig")
    done = run_tool(["pwsh", "-NoProfile", "-File", tmp_path / "line.ps1"])
    assert json.loads(done.stdout) == words


def test_windows_paths_are_quoted_so_that_cmd_accepts_them_too(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    line = command_line("backup", r"C:\Büro 1\it's.toml", "E:\\", "--keep", "2")
    assert line == r"""pyiscsi-target backup "C:\Büro 1\it's.toml" E:\ --keep 2"""
    assert command_line('"&calc&%A%').count('"') == 2  # cmd.exe sees a single word
