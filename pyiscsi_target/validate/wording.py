"""Formatting for reports. Text from the target is untrusted and must go through `printable`."""

from collections.abc import Iterable

from ..scsi.sense import Asc
from ..util.printable import one_line

Attention = tuple[int, int]  # ASC and ASCQ of a unit attention condition

_NAMES: dict[Attention, str] = {asc.value: asc.name.replace("_", " ") for asc in Asc}
_TEXT_MAXIMUM = 200


def printable(text: str | bytes, *, limit: int = _TEXT_MAXIMUM) -> str:
    """Replace control characters and truncate long text."""
    if isinstance(text, bytes):
        text = text.decode("utf-8", "replace")
    clean = one_line(text)
    return clean if len(clean) <= limit else clean[:limit] + "..."


def field_text(field: bytes) -> str:
    """Return the text of a field that is padded with spaces."""
    return printable(field).strip()


def describe_attentions(codes: Iterable[Attention]) -> str:
    """Return the codes and names of unit attentions."""
    return ", ".join(map(_describe_attention, codes)) or "no unit attention"


def _describe_attention(code: Attention) -> str:
    number = f"{code[0]:02X}h/{code[1]:02X}h"
    return f"{number} {_NAMES[code]}" if code in _NAMES else number


def describe_key(key: int) -> str:
    """Return a reservation key as hexadecimal digits."""
    return f"{key:016X}h"


def describe_keys(keys: Iterable[int]) -> str:
    """Return reservation keys as hexadecimal digits."""
    return ", ".join(map(describe_key, keys)) or "no key"


def describe_bytes(data: bytes, *, limit: int = 40) -> str:
    """Return binary data as hexadecimal digits."""
    digits = data[:limit].hex(" ").upper() + (" ..." if len(data) > limit else "")
    return digits or "nothing"
