"""Detects hosts that share an initiator name, such as clones of one virtual machine.

Clones have the same name and ISID, so a target sees them as one initiator port, which can have only
one session (RFC 7143 section 6.3.5). Each login closes the other host's session, and that host then
logs in again.

A host that changes its address also replaces its session, but the old address reappears once at
most. An alert therefore requires `RETURNS_MIN` returns to an earlier address.

Behind NAT, clones have the same address. They can be told from a single host because the replaced
session was still in use: a host gives up on a connection only after it has been silent for
`PATH_TIMEOUT_S`. A host that notices a dropped link sooner looks the same, so the alert then
mentions both causes.
"""

from collections import deque
from collections.abc import Iterable

from ....scsi.transport_ids import device_name
from ....server.sessions import Session, SessionKey
from ....server.transport.liveness import PATH_TIMEOUT_S
from .flapping import IPXE_ISID

# An alert needs this many returns to an earlier address, as in the sequence A, B, A, B.
RETURNS_MIN = 2
# An alert needs this many replacements of a session that was in use, in different seconds.
REPLACEMENTS_MIN = 4
# The returns or replacements must fall within this time. Initiators reconnect within seconds.
WINDOW_S = 120.0
CHANGES_KEPT = 12  # per port: enough to detect several clones
ABSENT_KEPT = 256  # ports without a session, which may be about to reconnect


class DuplicateNames:
    """Tracks the recent source addresses of each initiator port."""

    def __init__(self) -> None:
        # The time and address of each change, oldest first
        self._addresses: dict[SessionKey, list[tuple[float, str]]] = {}
        # The times and addresses of the last sessions that were replaced while in use
        self._replaced: dict[SessionKey, deque[tuple[float, str]]] = {}
        self._now_s = 0.0  # the time of the last update

    def update(self, sessions: Iterable[Session], now_s: float) -> None:
        """Record the address of each session. Called every second."""
        self._now_s = now_s
        present = set()
        for session in sessions:
            present.add(session.key)
            seen = self._addresses.setdefault(session.key, [])
            if not seen or seen[-1][1] != session.address:
                seen.append((now_s, session.address))
                del seen[:-CHANGES_KEPT]
        if len(self._addresses) > len(present) + 2 * ABSENT_KEPT:
            absent = [key for key in self._addresses if key not in present]
            for key in absent[:-ABSENT_KEPT]:
                del self._addresses[key]

    def replaced(self, session: Session) -> None:
        """Record that a new login has closed a session."""
        if session.silent_s >= PATH_TIMEOUT_S:
            return
        if session.login_result.isid.startswith(IPXE_ISID):
            return  # iPXE abandons its session at every boot
        recent = self._replaced.pop(session.key, None) or deque(maxlen=REPLACEMENTS_MIN)
        # Count at most one replacement per second, because clones keep replacing each other,
        # whereas a program that reconnects several times is done in a moment.
        if not recent or recent[-1][0] < self._now_s:
            recent.append((self._now_s, session.address))
        self._replaced[session.key] = recent
        if len(self._replaced) > ABSENT_KEPT:
            del self._replaced[next(iter(self._replaced))]

    def current(self) -> dict[str, list[str]]:
        """Return the names that several hosts currently share, each with their addresses."""
        shared = {}
        for (port, _, _), replaced in self._replaced.items():
            oldest_s, _ = replaced[0]
            if len(replaced) == REPLACEMENTS_MIN and oldest_s >= self._now_s - WINDOW_S:
                shared[device_name(port)] = sorted({address for _, address in replaced})
        for (port, _, _), seen in self._addresses.items():
            if len(seen) <= RETURNS_MIN:
                continue
            recent = [address for time_s, address in seen if time_s >= self._now_s - WINDOW_S]
            addresses = sorted(set(recent))
            if len(recent) - len(addresses) >= RETURNS_MIN:
                shared[device_name(port)] = addresses
        return shared
