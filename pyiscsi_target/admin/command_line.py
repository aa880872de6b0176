"""Formats commands that users can paste into a shell."""

import os
import shlex


def command_line(*words: str) -> str:
    r"""Return a `pyiscsi-target` command with these arguments, safely quoted.

    Control and invisible characters are escaped as in `$'\x1b'`, which bash, zsh and POSIX.1-2024
    shells understand.
    """
    return " ".join(map(quote, ("pyiscsi-target", *words)))


def quote(word: str) -> str:
    """Quote one word for a shell."""
    if word.isprintable():
        return shlex.quote(word)
    return f"$'{''.join(map(_escape, word))}'"


def _escape(letter: str) -> str:
    if letter in "\\'":
        return f"\\{letter}"
    if letter.isprintable():
        return letter
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(letter))
