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

_LAST_EVENTS = {"logout", "connection_lost", "login_denied", "login_redirected"}

_log = logging.getLogger(__name__)


class Validations(logging.Filter):
    """Filters out the events of the validator's connections, except errors."""

    def __init__(self, peers_of: Callable[[str], Iterable[str]]) -> None:
        """`peers_of` returns the peers of the sessions of an initiator port."""
        super().__init__()
        self._peers_of = peers_of
        self._peers: dict[str, float] = {}  # when each expires

    async def answer(self, request: ValidationRequest) -> Json:
        """Record a connection of a validation, or else log its start or its result."""
        now_s = time.monotonic()
        self._peers = {peer: end_s for peer, end_s in self._peers.items() if end_s > now_s}
        if request.peer is not None:
            self._peers[request.peer] = now_s + PEER_S
        else:
            target, run, result = request.target, request.run, request.result
            log_event(_log, logging.INFO, "validation", target=target, run=run, result=result)
        return {}

    def filter(self, record: logging.LogRecord) -> bool:
        fields = getattr(record, "event_fields", {})
        if not self._peers or record.levelno >= logging.ERROR:
            return True
        if "peer" in fields:
            peers = [str(fields["peer"])]
        elif record.msg == "reservation_changed" and fields.get("isid"):
            peers = [*self._peers_of(f"{fields['by']},i,0x{fields['isid']}")]
        else:
            return True
        if not peers or any(self._peers.get(peer, 0.0) < time.monotonic() for peer in peers):
            return True
        if record.msg in _LAST_EVENTS:  # another program may get its port next
            self._peers.pop(peers[0], None)
        return False
