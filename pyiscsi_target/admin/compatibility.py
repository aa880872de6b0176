"""Checks that the running server supports a request before it is sent.

After an upgrade, the previous version keeps running until it is restarted. It ignores arguments
that it does not know, so it would treat a dry run as a real one.
"""

from collections.abc import Mapping
from pathlib import Path

from .control import ControlError, Json, ask

# Old servers cannot report their features, but they list their requests when they reject an unknown
# one. Each feature maps to a request that first appeared in the same release.
_INTRODUCED_WITH: Mapping[str, str] = {
    "--dry-run": "connect",
    "disabled targets": "dismiss_denied_login",
}


class OutdatedServer(ControlError):
    """The running server is too old for a request. The request was not sent."""


def ask_if_supported(state_dir: Path, request: str, **arguments: object) -> Json:
    """Like `ask`, but raise OutdatedServer instead of sending an unsupported request."""
    require_support(state_dir, request, *(["--dry-run"] if arguments.get("dry_run") else []))
    return ask(state_dir, request, **arguments)


def require_support(state_dir: Path, *features: str) -> None:
    """Raise OutdatedServer unless the server has these requests or features. Raises NotRunning."""
    requests = _supported_requests(state_dir)
    for feature in features:
        if _INTRODUCED_WITH.get(feature, feature) not in requests:
            what = feature if feature in _INTRODUCED_WITH else "this command"
            raise OutdatedServer(
                f"the running server is an older version that does not support {what}; nothing"
                " was changed. Restart the server, then try again"
            )


def _supported_requests(state_dir: Path) -> list[str]:
    try:
        ask(state_dir, "requests?")
    except ControlError as error:
        _, found, requests = str(error).partition("; known: ")
        if found:
            return requests.split(", ")
        raise
    raise ControlError(f"{state_dir}: the control socket belongs to another program")
