"""Attributes the error of an action to the fields of its form."""

import re
from collections.abc import Iterator
from typing import TypedDict

from ...config.editing.settings import settings_of
from ...config.load import ConfigError
from ...config.model import DiskConfig, ServerConfig, TargetConfig
from ...util.errors import ErrorKind, ExpectedError

# Matches the path of a config key inside [server] or a named table, such as `disks.data.size`. It
# never mistakes the table's name for the key.
_KEY = re.compile(r'(?:server|\w+\.(?:[\w-]+|".*"))(?:\.(?P<key>\w+)(?:\[\d+\])?)+')
_TABLE = re.compile(r'(?!server\.)\w+\.(?P<name>[\w-]+|"[^"]*")')
# Matches a possible config key in a message. It also matches quoted values, so that the words
# inside them stay as the user typed them.
_WORD = re.compile(r"""(?<!\w)'[^']*'|"[^"]*"|(?<!\S)`?(?P<key>[a-z0-9]+_\w+)`?""")
_LABELS = {
    key: setting.display.label
    for model in (ServerConfig, DiskConfig, TargetConfig)
    for key, setting in settings_of(model).items()
}


class FieldError(TypedDict):
    """An error in a field of the request, or in a setting. `message` follows the field's label."""

    name: str
    message: str


def field_errors(error: ExpectedError) -> list[FieldError]:
    """Return what is wrong with each field, or nothing if the error is not only about fields."""
    found: list[FieldError] = []
    for key, message in _problems(error):
        if match := _KEY.fullmatch(key):
            key = match["key"]
        if not key.isidentifier():
            return []
        found.append({"name": key, "message": _WORD.sub(_as_label, message)})
    return found


def _problems(error: ExpectedError) -> Iterator[tuple[str, str]]:
    if error.fields or not isinstance(error, ConfigError):
        yield from error.fields
        return
    for problem in error.problems:
        if problem.line is not None or error.kind is ErrorKind.NOT_FOUND:
            # No field is at fault: the file was invalid before the edit, or what the form edits no
            # longer exists.
            return
        if table := _TABLE.fullmatch(problem.key):
            name = table["name"].strip('"')
            yield "name", f'"{name}" {problem.message}'
        else:
            yield problem.key, problem.message


def _as_label(word: re.Match[str]) -> str:
    label = _LABELS.get(word["key"])
    return word[0] if label is None else f'"{label}"'
