"""Keeps secrets out of a report.

The config is written anew from its values, without comments. Values are left out where they lead to
a secret, and of keys that this program does not know: somebody may have written a password there.

That is enough as long as no message and no event contains a secret. In case one does, the secrets
themselves and the tokens of the server are replaced wherever they occur in the report.
"""

import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ...admin.web_process import TOKEN_FILE
from ...config.load import config_error, read_content
from ...config.messages import KeyPath
from ...config.model import (
    Config,
    DiskConfig,
    InitiatorRule,
    ServerConfig,
    TargetConfig,
    TargetLimits,
)
from ...config.pipe import folder_of
from ...server.reload.plan import SECRETIVE
from ...util.os_errors import reason

LEFT_OUT = "(left out)"

# fmt: off
_MODELS: tuple[type[BaseModel], ...] = (
    Config, ServerConfig, DiskConfig, TargetConfig, TargetLimits, InitiatorRule,
)
# fmt: on
_KNOWN = {field.alias or name for model in _MODELS for name, field in model.model_fields.items()}
_NAMED = {"disks", "targets", "luns"}  # their keys are names
_CHAP = {"chap", "mutual_chap"}
_SECRET_BYTES_MAX = 4096  # of a file with a secret or a token
_SHORT = 8  # shorter text may be a part of other words


class Cleaner:
    """Knows the secrets of one config, and leaves them out."""

    def __init__(self, config: Path) -> None:
        self._config = config
        self._secrets: set[str] = set()

    def config(self) -> object:
        """The config without its secrets. Raises ConfigError if it cannot be read."""
        try:
            text = read_content(self._config).decode("utf-8-sig")
            return self._shown(tomllib.loads(text), ())
        except OSError as error:
            raise config_error(self._config, (), f"cannot be read: {reason(error)}") from None
        except (ValueError, RecursionError):
            return ["# This is not valid TOML, so it may show a secret. check.txt names the line."]

    def add_tokens(self, state_dir: Path) -> None:
        """Leave out the tokens of the server, too."""
        with suppress(OSError):
            for file in (state_dir / TOKEN_FILE).parent.iterdir():
                self._secrets.update(_lines(file))

    def clean(self, value: Any) -> Any:
        """`value`, as JSON could have it, without any of the secrets."""
        if isinstance(value, dict):
            return {self.clean(key): self.clean(one) for key, one in value.items()}
        if isinstance(value, list | tuple):
            return [self.clean(one) for one in value]
        if not isinstance(value, str) or not self._secrets:
            return value
        longest_first = sorted(self._secrets, key=len, reverse=True)
        return re.sub("|".join(map(_pattern, longest_first)), LEFT_OUT, value)

    def _shown(self, value: Any, path: KeyPath) -> Any:
        if isinstance(value, list) and path[-1] not in SECRETIVE:
            return [self._shown(one, path) for one in value]
        if isinstance(value, dict):
            return {key: self._shown(one, (*path, key)) for key, one in value.items()}
        *tables, key = path
        table = tables[-1] if tables else None
        if table in _CHAP and key == "user":
            return value
        if key in SECRETIVE:
            return LEFT_OUT
        if key in _CHAP or table in _CHAP:
            self._secrets.update({str(value), *_lines(folder_of(self._config) / str(value))})
            return LEFT_OUT
        return value if key in _KNOWN or table in _NAMED else LEFT_OUT


def _lines(file: Path) -> Iterator[str]:
    """The lines of a small file. None if it cannot be read."""
    with suppress(OSError, ValueError):
        if file.is_file() and file.stat().st_size <= _SECRET_BYTES_MAX:
            content = file.read_bytes().decode("utf-8", "replace").removeprefix("\ufeff")
            yield from filter(None, map(str.strip, content.splitlines()))


def _pattern(secret: str) -> str:
    escaped = re.escape(secret)
    return escaped if len(secret) >= _SHORT else rf"(?<!\w){escaped}(?!\w)"
