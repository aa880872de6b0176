"""Recognizes the events that a validation causes, so that the recent events can omit them.

The validator uses the names of real nodes, and anyone can copy its ISIDs. It is therefore known
only by the local address and port of each connection, which it reports over the control socket
before it logs in. No initiator has access to that socket.
"""

import logging
import time
from collections.abc import Callable, Iterable

from ...log import log_event
from ..control import Json
from ..control.requests import ValidationRequest

PEER_S = 600.0  # how long a connection is remembered if no event reports its end
PORT_S = 120.0  # after its login; a killed validator's registrations are then reported as stale

_LAST_EVENTS = {"logout", "connection_lost", "login_denied", "login_redirected"}

_log = logging.getLogger(__name__)


class Validations(logging.Filter):
    """Filters out the events of the validator's connections, except errors."""

    def __init__(self, peers_of: Callable[[str], Iterable[str]]) -> None:
        """`peers_of` returns the peers of the sessions of an initiator port."""
        super().__init__()
        self._peers_of = peers_of
        self._peers: dict[str, float] = {}  # when each expires
        self._ports: dict[str, float] = {}  # initiator ports that the validator has used last

    def owns(self, initiator_port: str | None) -> bool:
        """Return whether a registration of this port belongs to a validation in progress."""
        return self._ports.get(initiator_port or "", 0.0) > time.monotonic()

    async def answer(self, request: ValidationRequest) -> Json:
        """Record a connection of a validation, or else log its start or its result."""
        now_s = time.monotonic()
        self._peers = {peer: end_s for peer, end_s in self._peers.items() if end_s > now_s}
        if request.peer is not None:
            self._peers[request.peer] = now_s + PEER_S
        else:
            self._ports = {}
            target, run, result = request.target, request.run, request.result
            log_event(_log, logging.INFO, "validation", target=target, run=run, result=result)
        return {}

    def filter(self, record: logging.LogRecord) -> bool:
        fields = getattr(record, "event_fields", {})
        if not (self._peers or self._ports) or record.levelno >= logging.ERROR:
            return True
        if record.msg == "registration_left":
            return not self.owns(fields["port"])
        if "peer" in fields:
            peers = [str(fields["peer"])]
        elif record.msg == "reservation_changed" and fields.get("isid"):
            peers = [*self._peers_of(f"{fields['by']},i,0x{fields['isid']}")]
        else:
            return True
        now_s = time.monotonic()
        is_validator = bool(peers) and all(self._peers.get(peer, 0.0) > now_s for peer in peers)
        if record.msg == "login":
            port = f"{fields['initiator']},i,0x{fields['isid']}"
            if is_validator:
                self._ports[port] = now_s + PORT_S
            else:
                self._ports.pop(port, None)
        if not is_validator:
            return True
        if record.msg in _LAST_EVENTS:  # another program may get its port next
            self._peers.pop(peers[0], None)
        return False
