"""Who asked for a change. Requests carry this, and the server adds it to the events they cause."""

from contextvars import ContextVar
from typing import Literal, NamedTuple

DETAIL_MAX = 100


class Origin(NamedTuple):
    """Where a request came from."""

    kind: Literal["sign-in", "token", "cli", "job"]
    detail: str | None = None
    """The address of a sign-in or a token, the user of a command, or the name of a job."""


current_origin: ContextVar[Origin | None] = ContextVar("current_origin", default=None)
"""The origin of the control requests that this context sends."""
