"""Notices hosts that share one name, such as clones of one machine.

Clones have one initiator name and one ISID, so for every target they are one initiator port, which
has one session at most (RFC 7143 section 6.3.5). Each login of one host ends the session of the
other, and that one logs in again.

A host that comes back from another address replaces its session, too. But then the old address
stays away, or returns once. So it takes `RETURNS_MIN` returns to be noticed.
"""

from collections.abc import Iterable

from ...scsi.transport_ids import device_name
from ...server.sessions import Session, SessionKey

RETURNS_MIN = 2  # from a to b, back to a, and back to b
WINDOW_S = 120.0  # for these changes; hosts come back within seconds
CHANGES_KEPT = 12  # of one port, so that a few clones are noticed
ABSENT_KEPT = 256  # ports without a session: they may be between two


class SharedNames:
    """Remembers from which addresses each initiator port came lately."""

    def __init__(self) -> None:
        # When each address was seen first, oldest first
        self._addresses: dict[SessionKey, list[tuple[float, str]]] = {}
        self._now_s = 0.0  # of the last look

    def look(self, sessions: Iterable[Session], now_s: float) -> None:
        """Compare the sessions with those of the last look. Called every second."""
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

    def current(self) -> dict[str, list[str]]:
        """The names that several hosts share now, each with their addresses."""
        shared = {}
        for (port, _, _), seen in self._addresses.items():
            if len(seen) <= RETURNS_MIN:
                continue
            recent = [address for time_s, address in seen if time_s >= self._now_s - WINDOW_S]
            addresses = sorted(set(recent))
            if len(recent) - len(addresses) >= RETURNS_MIN:
                shared[device_name(port)] = addresses
        return shared
