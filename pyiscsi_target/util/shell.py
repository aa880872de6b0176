"""Quotes commands that users can paste into a shell on the server."""

import os
import re
import shlex
import sys
from collections.abc import Iterable

# The words that need no quotes. PowerShell splits an unquoted word such as -a.b in two.
_BARE_ON_WINDOWS = re.compile(r"--?[a-z][a-z-]*|[\w\\/.][\w\\/.:=+-]*", re.ASCII)
_BARE_FOR_CMDLET = re.compile(r"[A-Za-z][A-Za-z0-9._:-]*")
# PowerShell treats curly quotes as quotes.
_ESCAPED_IN_POWERSHELL = "`$\u201c\u201d\u201e"
_ACTIVE_IN_CMD = '"%'  # cmd.exe interprets these even between quotes


def join(words: Iterable[str]) -> str:
    """Return a command line with these words."""
    return " ".join(map(quote, words))


def quote(word: str) -> str:
    """Quote one word for this system's shell. The result contains only printable characters."""
    return quote_for_windows(word) if sys.platform == "win32" else _quote_for_posix(word)


def advice(*, posix: str, windows: str) -> str:
    """Return the text whose commands and terms apply to this system."""
    return windows if sys.platform == "win32" else posix


def quote_for_windows(word: str) -> str:
    """Quote a program's argument for PowerShell.

    Double quotes also work in cmd.exe. A word that needs escapes comes out wrong in cmd.exe, but
    does no harm.
    """
    if _BARE_ON_WINDOWS.fullmatch(word):
        return word
    return f'"{"".join(map(_escape_for_powershell, word))}"'


def quote_for_cmdlet(word: str) -> str:
    """Quote a string for a PowerShell cmdlet, which reads 1kb as a number and -x as a parameter."""
    if _BARE_FOR_CMDLET.fullmatch(word):
        return word
    return "'" + re.sub("(['\u2018\u2019\u201a\u201b])", r"\1\1", word) + "'"


def _escape_for_powershell(letter: str) -> str:
    if letter in _ESCAPED_IN_POWERSHELL:
        return f"`{letter}"
    if letter.isprintable() and letter not in _ACTIVE_IN_CMD:
        return letter
    units = memoryview(letter.encode("utf-16", "surrogatepass")).cast("H")[1:]  # without the BOM
    return "".join(f"$([char]{unit})" for unit in units)


def _quote_for_posix(word: str) -> str:
    r"""Escape invisible characters as in `$'\x1b'`, which bash, zsh and POSIX.1-2024 understand."""
    if word.isprintable():
        return shlex.quote(word)
    return f"$'{''.join(map(_escape_for_posix, word))}'"


def _escape_for_posix(letter: str) -> str:
    if letter in "\\'":
        return f"\\{letter}"
    if letter.isprintable():
        return letter
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(letter))
