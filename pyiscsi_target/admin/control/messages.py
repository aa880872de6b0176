"""What client and server share: the encoding of messages, and the errors."""

import json
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import asdict
from typing import Any

from ...util.errors import ErrorKind, ExpectedError, kind_of, remedies_of
from ...util.remedy import COMMANDS, Remedy

Json = dict[str, Any]

OR_FORCE = ", or use --force"
"""Ends each reason why a request needs `force`. The web UI shows a check box instead."""
THEN_CONNECTED = ", then use --connected"
"""Ends the reason why a restore needs `connected`."""

on_progress: ContextVar[Callable[[int, int], None] | None] = ContextVar("on_progress", default=None)
"""Receives (bytes done, total bytes) of a long request, and raises ExpectedError to cancel it.

A command sets it around the request. In a server, the dispatcher sets it for the handler.
"""


class ControlError(ExpectedError):
    """A request was rejected, or the connection failed. The message is for the operator."""


class NotRunning(ControlError):
    """No server is running on this state directory."""

    kind = ErrorKind.NOT_RUNNING


class OutdatedServer(ControlError):
    """The running server is too old for a request. The request was not sent."""


def without_override(reason: str) -> str:
    """Return a reason without its final hint at --force or --connected."""
    return reason.removesuffix(OR_FORCE).removesuffix(THEN_CONNECTED)


def encode(message: Json) -> bytes:
    return json.dumps(message).encode() + b"\n"


def error_response(error: ExpectedError) -> Json:
    """Return the response that rejects a request."""
    response: Json = {"error": str(error)}
    if (kind := kind_of(error)) is not ErrorKind.FAILED:
        response["error_kind"] = kind
    if remedies := remedies_of(error):
        response["remedies"] = [asdict(remedy) for remedy in remedies]
    return response


def answer_in(line: bytes) -> Json:
    """Parse a response. Raises ControlError if the request was rejected."""
    response: Json = json.loads(line)
    if "error" in response:
        matching = (kind for kind in ErrorKind if kind == response.get("error_kind"))
        error = ControlError(str(response["error"])).of_kind(next(matching, ErrorKind.FAILED))
        remedies = response.get("remedies", ())
        error.remedies = [Remedy(**remedy) for remedy in remedies if remedy["action"] in COMMANDS]
        raise error
    return response
