"""Redacts secrets from a support bundle.

The config is regenerated from its values, without comments. Values that lead to a secret are
redacted, as are those of unknown keys, where someone may have written a password.

That suffices as long as no message or event contains a secret. As a safeguard, the secrets and the
server's tokens are also replaced wherever they occur in the bundle.
"""

import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ...admin.hosting.web_process import TOKEN_FILE
from ...admin.hosting.web_secrets.files import secrets_directory
from ...config.load import config_error, read_content
from ...config.messages import KeyPath, may_hold_secret
from ...config.model import (
    Config,
    DiskConfig,
    InitiatorRule,
    ServerConfig,
    TargetConfig,
    TargetLimits,
)
from ...config.pipe import base_dir_of
from ...config.tables.authentication import CHAP_KEYS
from ...server.reload.change import SECRET_KEYS
from ...util.os_errors import reason
from ...util.user_text import decode_text

REDACTED = "(redacted)"

# fmt: off
_MODELS: tuple[type[BaseModel], ...] = (
    Config, ServerConfig, DiskConfig, TargetConfig, TargetLimits, InitiatorRule,
)
# fmt: on
_KNOWN = {field.alias or name for model in _MODELS for name, field in model.model_fields.items()}
_NAMED = {"disks", "targets", "luns"}  # tables whose keys the user chooses
_SECRET_BYTES_MAX = 4096  # size limit for a secret or token file
# Matches the token in a web UI link. The log may contain tokens that are no longer stored.
_IN_LINK = r"(?<=#setup=|#token=)[\w-]+"
_SHORT = 8  # a shorter secret is redacted only as a whole word


class Cleaner:
    """Collects the secrets of one config, and redacts them."""

    def __init__(self, config: Path) -> None:
        self._config = config
        self._secrets: set[str] = set()

    def config(self) -> object:
        """Return the redacted config. Raises ConfigError if it cannot be read."""
        try:
            text = decode_text(read_content(self._config))
            return self._redacted(tomllib.loads(text), ())
        except OSError as error:
            raise config_error(self._config, (), f"cannot be read: {reason(error)}") from None
        except ValueError, RecursionError:
            return ["# Omitted: invalid TOML cannot be redacted safely. See check.txt."]

    def add_tokens(self, state_dir: Path) -> None:
        """Also redact the server's tokens."""
        with suppress(OSError):
            for directory in {(state_dir / TOKEN_FILE).parent, secrets_directory(state_dir)}:
                for file in directory.iterdir():
                    self._secrets.update(_lines(file))

    def clean(self, value: Any) -> Any:
        """Return a JSON-like `value` with all secrets redacted."""
        if isinstance(value, dict):
            return {self.clean(key): self.clean(member) for key, member in value.items()}
        if isinstance(value, list | tuple):
            return [self.clean(element) for element in value]
        if not isinstance(value, str):
            return value
        longest_first = sorted(self._secrets, key=len, reverse=True)
        return re.sub("|".join([_IN_LINK, *map(_pattern, longest_first)]), REDACTED, value)

    def _redacted(self, value: Any, path: KeyPath) -> Any:
        if isinstance(value, list) and path[-1] not in SECRET_KEYS:
            return [self._redacted(element, path) for element in value]
        if isinstance(value, dict):
            return {key: self._redacted(member, (*path, key)) for key, member in value.items()}
        *tables, key = path
        table = tables[-1] if tables else None
        if table in CHAP_KEYS and key == "user":
            return value
        if key in SECRET_KEYS:
            return REDACTED
        if may_hold_secret(path):
            self._secrets.update({str(value), *_lines(base_dir_of(self._config) / str(value))})
            return REDACTED
        return value if key in _KNOWN or table in _NAMED else REDACTED


def _lines(file: Path) -> Iterator[str]:
    """Yield the lines of a small file, or nothing if it cannot be read."""
    with suppress(OSError, ValueError):
        if file.is_file() and file.stat().st_size <= _SECRET_BYTES_MAX:
            content = decode_text(file.read_bytes(), errors="replace")
            yield from filter(None, map(str.strip, content.splitlines()))


def _pattern(secret: str) -> str:
    escaped = re.escape(secret)
    return escaped if len(secret) >= _SHORT else rf"(?<!\w){escaped}(?!\w)"
