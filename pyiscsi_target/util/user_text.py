"""Decode the text files that users write: configs, CHAP secrets, tokens.

Windows tools add a byte order mark and CRLF line endings, and `>` in Windows PowerShell writes
UTF-16. Error messages never quote the content, because it may be a secret.
"""

import codecs
from contextlib import suppress
from pathlib import Path

from .regular_file import open_regular

# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


class TextFileError(ValueError):
    """A file is too large or is not text. The message is worded to follow the file's name."""


def decode_text(content: bytes, *, errors: str = "strict") -> str:
    """Return the text without a byte order mark and with LF line endings. Raises TextFileError.

    With `errors="surrogateescape"`, bytes that are not UTF-8 survive a round trip.
    """
    for mark, encoding in _MARKS.items():
        if content.startswith(mark):
            with suppress(UnicodeDecodeError):
                content = content.decode(encoding).encode()
            break
    if b"\0" in content:
        raise TextFileError(
            "contains binary data or UTF-16 without a byte order mark; save it as UTF-8"
        )
    try:
        return content.decode("utf-8-sig", errors).replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TextFileError(f"is not UTF-8 text (line {line}); save it as UTF-8") from None


def read_text(path: Path, max_bytes: int, *, errors: str = "strict") -> str:
    """Read and decode a regular file. Raises OSError or TextFileError."""
    with open_regular(path) as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise TextFileError(f"is larger than {max_bytes} bytes")
    return decode_text(content, errors=errors)


def nonblank_lines(text: str) -> list[str]:
    """Return the lines that are not blank. Spaces are kept: they may be part of a secret."""
    return [line.removesuffix("\r") for line in text.split("\n") if line.strip()]
