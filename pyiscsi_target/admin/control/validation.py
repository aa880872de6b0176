"""Validation of values that users enter, and readable messages for pydantic's errors."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from ...config.model import InitiatorRule

# Our message for each of pydantic's error types. The placeholders come from the error's context.
_MESSAGES: Mapping[str, str] = {
    "value_error": "{error}",
    "missing": "is required",
    "extra_forbidden": "is not a known option",
    "greater_than": "must be greater than {gt}",
    "greater_than_equal": "must be at least {ge}",
    "less_than": "must be less than {lt}",
    "less_than_equal": "must be at most {le}",
    "literal_error": "must be {expected}",
    "enum": "must be {expected}",
    "too_short": "must not be empty",
    "string_too_short": "must not be empty",
    "string_too_long": "must be at most {max_length} characters long",
    "union_tag_invalid": "must be one of {expected_tags}",
    "union_tag_not_found": "is required",
    "json_invalid": "must be valid JSON",
}
# What a value must be, by the first word of pydantic's error type, such as `int` in `int_parsing`.
_EXPECTED_TYPES: Mapping[str, str] = {
    "bool": "true or false",
    "float": "a number",
    "int": "an integer",
    "list": "a list",
    "model": "an object",
    "string": "a string",
    "tuple": "a list",
}


def check_initiator(text: str) -> str:
    """Return `text` if it is a valid `initiators` entry. Raises ValueError."""
    if text in ("0.0.0.0", "::"):
        raise ValueError(f"is not a host address; to allow every host, use '{text}/0' or '*'")
    try:
        InitiatorRule.model_validate(text)
    except ValidationError as error:
        raise ValueError(_message(error.errors()[0])) from None
    return text


def describe_error(errors: Sequence[Any], spell: Callable[[str], str] = str) -> str:
    """Describe the first of pydantic's `errors`. `spell` turns a field name into its option."""
    return ": ".join(first_error(errors, spell))


def first_error(errors: Sequence[Any], spell: Callable[[str], str] = str) -> tuple[str, str]:
    """Return the field and the message of the first of pydantic's `errors`."""
    error = errors[0]
    default = "action" if error["type"].startswith("union_tag") else "options"
    key = next((spell(part) for part in error["loc"] if isinstance(part, str)), default)
    return key, _message(error)


def _message(error: Any) -> str:
    if error["type"] in _MESSAGES:
        return _MESSAGES[error["type"]].format_map(error.get("ctx", {}))
    expected = _EXPECTED_TYPES.get(error["type"].partition("_")[0])
    return "is not valid" if expected is None else f"must be {expected}"
