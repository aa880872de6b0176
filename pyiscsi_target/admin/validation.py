"""What is wrong with values that operators give."""

from collections.abc import Sequence
from typing import Any

from pydantic import ValidationError

from ..config.model import InitiatorRule


def check_initiator(text: str) -> str:
    """An entry for `initiators` in a config: a name, a pattern, an address or a network.

    Raises ValueError.
    """
    if text in ("0.0.0.0", "::"):
        raise ValueError(f"is the address of no host; for all hosts, write '{text}/0' or '*'")
    try:
        InitiatorRule.model_validate(text)
    except ValidationError as error:
        why = error.errors()[0]
        raise ValueError(why.get("ctx", {}).get("error", why["msg"])) from None
    return text


def first_mistake(errors: Sequence[Any]) -> str:
    """The first of the mistakes that pydantic has found in the options."""
    key = next((part for part in errors[0]["loc"] if isinstance(part, str)), "options")
    return f"{key}: {errors[0]['msg'].removeprefix('Value error, ')}"
