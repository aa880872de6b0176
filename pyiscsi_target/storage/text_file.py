"""Distinguishes text files from raw disks, which may have any name.

A config file that was served by mistake would be overwritten by an initiator. A small text file is
therefore not accepted as a disk unless it has an image extension.
"""

import codecs
import re
from pathlib import Path

MAX_TEXT_BYTES = 4 * 1024 * 1024
IMAGE_SUFFIXES = frozenset(
    (
        *(".img", ".ima", ".image", ".raw", ".bin", ".dd", ".dsk", ".hdd", ".iso", ".dmg"),
        *(".vhd", ".vhdx", ".avhd", ".avhdx", ".vhds", ".vmdk", ".vdi", ".qcow", ".qcow2", ".qed"),
    )
)

_CONTROL = re.compile(rb"[\0-\x08\x0b\x0e-\x1f\x7f]")
_UTF_16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)  # written by `>` in Windows PowerShell


def is_text_file(path: Path) -> bool:
    """Return whether the file contains only text and has no image extension. Blocking."""
    if path.suffix.lower() in IMAGE_SUFFIXES or not path.is_file():
        return False
    try:
        if not 0 < path.stat().st_size <= MAX_TEXT_BYTES:
            return False
        content = path.read_bytes()
    except OSError:  # opening it as a disk will report the error
        return False
    if content.startswith(_UTF_16):
        content = content.decode("utf-16", "ignore").encode()
    if _CONTROL.search(content):
        return False
    try:
        content.decode("utf-8")
    except UnicodeDecodeError:
        # Treat it as text in a legacy code page if most characters are ASCII.
        return len(content.decode("ascii", "ignore")) > len(content) // 2
    return True
