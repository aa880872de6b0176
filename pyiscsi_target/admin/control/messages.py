"""What client and server share: the encoding of messages, and the errors."""

import json
from typing import Any

from ...util.errors import ExpectedError

Json = dict[str, Any]

OR_FORCE = ", or use --force"
"""Ends each reason why a request needs `force`. The web UI shows a check box instead."""


class ControlError(ExpectedError):
    """A request was rejected, or the connection failed. The message is for the operator."""


class NotRunning(ControlError):
    """No server is running on this state directory."""


class OutdatedServer(ControlError):
    """The running server is too old for a request. The request was not sent."""


def encode(message: Json) -> bytes:
    return json.dumps(message).encode() + b"\n"


def answer_in(line: bytes) -> Json:
    """Parse a response. Raises ControlError if the request was rejected."""
    response: Json = json.loads(line)
    if "error" in response:
        raise ControlError(str(response["error"]))
    return response
