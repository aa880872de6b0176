"""What a running server supports, according to its response to `hello`.

After an upgrade, the previous version keeps running until it is restarted. Versions without `hello`
ignore arguments that they do not know, so they would treat a dry run as a real one. Later
versions reject such a request.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from .messages import ControlError, Json, OutdatedServer

# Versions without `hello` reject it with a list of their requests, but report no features. So each
# feature here is inferred from a request that first appeared in the same release.
_INTRODUCED_WITH: Mapping[str, str] = {
    "--dry-run": "connect",
    "disabled targets": "dismiss_denied_login",
}

# Version 0.1.0 rejects `hello` without listing its requests.
_REJECTED_BY_FIRST_RELEASE = "this server has no request 'hello'"

# Arguments that are dropped if the server does not know them. Each is also a feature's name.
_HINTS = frozenset({"offers_force", "reopen", "keeps_identity", "skips_estimate"})


@dataclass(frozen=True, slots=True)
class Features:
    """The requests and features of a server."""

    requests: frozenset[str]
    features: frozenset[str]

    @classmethod
    def of(cls, response: Json) -> Self:
        """Parse the response to `hello`. Raises ControlError."""
        if "requests" in response:
            return cls(frozenset(response["requests"]), frozenset(response["features"]))
        if response.get("error") == _REJECTED_BY_FIRST_RELEASE:
            # Not OutdatedServer, because callers would then fall back to other requests.
            raise ControlError(
                "the running server is version 0.1.0, which this command cannot control. Stop it"
                " with systemctl or Ctrl-C, and start it again"
            )
        _, found, names = str(response.get("error")).partition("; known: ")
        if not found:
            raise ControlError(response.get("error", "the control socket is another program's"))
        requests = frozenset(names.split(", "))
        features = (name for name, request in _INTRODUCED_WITH.items() if request in requests)
        return cls(requests, frozenset(features))

    def require(self, *features: str) -> None:
        """Raise OutdatedServer unless the server has these requests or features."""
        for feature in features:
            if feature not in self.features and feature not in self.requests:
                is_named = feature in _INTRODUCED_WITH or feature.startswith("--")
                raise _outdated(feature if is_named else "this command")

    def without_unknown_hints(self, arguments: Json) -> Json:
        """Return the arguments without the dispensable ones that the server would reject."""
        unknown = _HINTS - self.features
        return {name: value for name, value in arguments.items() if name not in unknown}

    def require_request(self, request: str, arguments: Json) -> None:
        """Raise OutdatedServer unless the server supports the request and its arguments."""
        self.require(request)
        if request == "snapshot" and arguments.get("description"):
            self.require("snapshot descriptions")
        if arguments.get("ignore_reservations"):
            self.require("ignore_reservations")
        if arguments.get("with_reservations"):
            self.require("--with-reservations")
        if arguments.get("access_keys"):
            self.require("access_keys")
        if arguments.get("defer"):
            self.require("deferred keys")
        is_plain_reload = request == "reload" and "candidate" not in arguments
        # Every version supports the dry run of a reload without a `candidate`.
        if arguments.get("dry_run") and not is_plain_reload:
            self.require("--dry-run")


def _outdated(what: str) -> OutdatedServer:
    return OutdatedServer(
        f"the running server is an older version that does not support {what}; nothing was"
        " changed. Restart the server, then try again"
    )
