"""Decode the text files that users write: configs, CHAP secrets, tokens.

Windows tools add a byte order mark and CRLF line endings, and `>` in Windows PowerShell writes
UTF-16. Error messages never quote the content, because it may be a secret.
"""

import json
from pathlib import Path

from .files import keeping_drive_errors
from .regular_file import open_regular


class TextFileError(ValueError):
    """A file is too large or is not text. The message is worded to follow the file's name."""


def decode_text(content: bytes, *, errors: str = "strict") -> str:
    """Return the text without a byte order mark and with LF line endings. Raises TextFileError.

    With `errors="surrogateescape"`, bytes that are not UTF-8 survive a round trip.
    """
    try:
        text = content.decode(json.detect_encoding(content), errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        encoding = error.encoding.upper()
        raise TextFileError(f"is not {encoding} text (line {line}); save it as UTF-8") from None
    if "\0" in text:
        raise TextFileError("contains binary data; save it as UTF-8")
    return text.replace("\r\n", "\n")


def read_text(path: Path, max_bytes: int, *, errors: str = "strict") -> str:
    """Read and decode a regular file. Raises OSError or TextFileError."""
    with keeping_drive_errors(), open_regular(path) as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise TextFileError(f"is larger than {max_bytes} bytes")
    return decode_text(content, errors=errors)


def nonblank_lines(text: str) -> list[str]:
    """Return the lines that are not blank. Spaces are kept: they may be part of a secret."""
    return [line.removesuffix("\r") for line in text.split("\n") if line.strip()]
