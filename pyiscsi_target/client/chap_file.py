"""Read CHAP secrets from a file, which keeps them out of command lines and scripts."""

import os
import shlex
import stat
import tomllib
from pathlib import Path
from typing import Any

from ..iscsi.chap import Credentials
from ..util.regular_file import open_regular
from ..util.user_text import TextFileError, decode_text

FILE_BYTES_MAXIMUM = 4096
FORM = (
    'name = "NODE", secret = "..." and, for mutual CHAP, target_name = "...", '
    'target_secret = "...", one per line'
)
_REQUIRED = ("name", "secret")
_MUTUAL = ("target_name", "target_secret")
_SHARED = 0o077


def read_chap_file(path: str | os.PathLike[str]) -> Credentials:
    """Read credentials from a small TOML file. Only its owner may have access (chmod 600).

    The file may be UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it.

    ::

        name = "node-a"                  # the initiator's CHAP name
        secret = "node to target"
        target_name = "cluster"          # only for mutual CHAP
        target_secret = "target to node"

    Raises ValueError, whose message never contains a secret.
    """
    path = Path(path)
    try:
        text = decode_text(_read_private(path))
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}") from None
    except TextFileError as error:
        raise ValueError(f"{path} {error}") from None
    try:
        keys = tomllib.loads(text)
    except ValueError, RecursionError:
        raise ValueError(f"{path} is not TOML; expected {FORM}") from None
    return _credentials(path, keys)


def _read_private(path: Path) -> bytes:
    """Read the file, checking its permissions after opening it so that it cannot be swapped."""
    with open_regular(path) as file:
        mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
        if os.name == "posix" and mode & _SHARED:
            raise ValueError(
                f"others can read {path} (mode {mode:04o}); run chmod 600 {shlex.quote(str(path))}"
            )
        content = file.read(FILE_BYTES_MAXIMUM + 1)
    if len(content) > FILE_BYTES_MAXIMUM:
        raise ValueError(f"{path} is longer than {FILE_BYTES_MAXIMUM} bytes; expected {FORM}")
    return content


def _credentials(path: Path, keys: dict[str, Any]) -> Credentials:
    if unknown := keys.keys() - {*_REQUIRED, *_MUTUAL}:
        raise ValueError(f"{path}: unknown key {', '.join(sorted(unknown))}; expected {FORM}")
    mutual = any(key in keys for key in _MUTUAL)
    expected_keys = _REQUIRED + _MUTUAL if mutual else _REQUIRED
    for key in expected_keys:
        if not isinstance(keys.get(key), str) or not keys[key]:
            raise ValueError(f"{path}: {key} must be a non-empty string; expected {FORM}")
    if mutual and keys["secret"] == keys["target_secret"]:
        raise ValueError(f"{path}: secret and target_secret must differ (RFC 7143 section 9.2.1)")
    return Credentials(
        keys["name"],
        keys["secret"].encode(),
        keys["target_name"] if mutual else None,
        keys["target_secret"].encode() if mutual else None,
    )
