"""Notices hosts whose network fails again and again, although each new login works.

A wrong MTU does that: small packets arrive, and large ones do not. So a host logs in, its first
larger read hangs, it gives up and logs in again. The kernel knows of it: the host goes on sending,
but never acknowledges the data.
"""

import ipaddress
import shlex
from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field

from ...server.connection import Connection
from ...server.sessions import Session
from ...server.transport.tcp_info import TcpState

WINDOW_S = 600.0  # how long a fault counts
TIMEOUTS_MIN = 3  # of TCP in a row, which takes a second or two
LOSSES_MIN = 3
SILENCE_S = 4.0  # hosts that log in again on purpose were heard just before
PROOF_BYTES = 1 << 20  # a host that has received so much receives large packets
HOSTS_KEPT = 256

# How connections end that nobody wanted to end. Many programs end theirs without a logout.
_LOST = (
    "no answer to a ping",
    "the initiator does not",  # read its answers, or send data
    "connection lost: Connection timed out",
    "connection lost: No route to host",
)
_HEADERS_LENGTH = {4: 28, 6: 48}  # of IP and ICMP


@dataclass(slots=True)
class UnsteadyHost:
    """What happened to a host lately, by the clock of the event loop."""

    initiator: str
    address: str
    packet_length: int | None = None  # with the IP header
    hung_at_s: float | None = None  # large packets did not arrive
    lost_at_s: deque[float] = field(default_factory=lambda: deque(maxlen=100))

    @property
    def ping(self) -> str | None:
        """The command of Linux that sends a full packet. None: its length is not known."""
        if self.packet_length is None:
            return None
        version = ipaddress.ip_address(self.address.partition("%")[0]).version
        length = self.packet_length - _HEADERS_LENGTH[version]
        return shlex.join(["ping", "-M", "do", "-s", str(length), self.address])

    def forget(self, before_s: float) -> bool:
        """Forget what is older. Returns whether that was all."""
        if self.hung_at_s is not None and self.hung_at_s < before_s:
            self.hung_at_s = None
        while self.lost_at_s and self.lost_at_s[0] < before_s:
            self.lost_at_s.popleft()
        return self.hung_at_s is None and not self.lost_at_s


@dataclass(slots=True)
class _Traffic:
    """Of a session, until the last look.

    `received_bytes`: when packets began to be lost. `heard_after`: how many timeouts there had been
    when the host was first heard since then.
    """

    state: TcpState
    heard_at_s: float
    received_bytes: int
    heard_after: int | None = None


class UnsteadyHosts:
    """Remembers the hosts by name and address."""

    def __init__(self) -> None:
        self._hosts: dict[tuple[str, str], UnsteadyHost] = {}
        self._traffic: dict[Hashable, _Traffic] = {}
        self._now_s = 0.0  # of the last look

    def look(self, sessions: Iterable[tuple[Session, Connection]], now_s: float) -> None:
        """Compare what the kernel says with the last look. Called every second."""
        self._now_s = now_s
        before, self._traffic = self._traffic, {}
        for session, connection in sessions:
            state = connection.tcp_state()
            if state is not None:
                traffic = before.get(_key(session)) or _Traffic(state, now_s, state.received_bytes)
                self._traffic[_key(session)] = traffic
                self._compare(session, connection, traffic, state)
        for key in [key for key, host in self._hosts.items() if host.forget(now_s - WINDOW_S)]:
            del self._hosts[key]

    def _compare(
        self, session: Session, connection: Connection, traffic: _Traffic, state: TcpState
    ) -> None:
        if state.received_bytes != traffic.state.received_bytes:
            traffic.heard_at_s = self._now_s
        if not traffic.state.timeouts:
            traffic.received_bytes, traffic.heard_after = state.received_bytes, None
        elif traffic.heard_after is None and state.received_bytes > traffic.received_bytes:
            traffic.heard_after = state.timeouts
        traffic.state = state
        is_there = state.overtaken > 0 or (  # small packets arrive, or some were lost again later
            traffic.heard_after is not None and state.timeouts > traffic.heard_after
        )
        if is_there and state.unacknowledged and state.timeouts >= TIMEOUTS_MIN:
            host = self._host(session, connection)
            host.hung_at_s, host.packet_length = self._now_s, state.packet_length
        elif state.acknowledged_bytes > PROOF_BYTES and (
            known := self._hosts.get(_name_and_address(session, connection))
        ):
            known.hung_at_s = None

    def closed(self, session: Session, connection: Connection, reason: str) -> None:
        """A session has ended without a logout."""
        traffic = self._traffic.get(_key(session))
        is_replaced = (  # the host logs in again before the server knows that it was gone
            reason == "reinstated"
            and traffic is not None
            and self._now_s - traffic.heard_at_s >= SILENCE_S
        )
        if is_replaced or reason.startswith(_LOST):
            host = self._host(session, connection)
            host.lost_at_s.append(self._now_s)
            if traffic is not None:
                host.packet_length = traffic.state.packet_length

    def _host(self, session: Session, connection: Connection) -> UnsteadyHost:
        key = _name_and_address(session, connection)
        if key not in self._hosts and len(self._hosts) >= HOSTS_KEPT:
            del self._hosts[next(iter(self._hosts))]
        return self._hosts.setdefault(key, UnsteadyHost(*key))

    def __iter__(self) -> Iterator[UnsteadyHost]:
        """The hosts whose network does not work."""
        for host in self._hosts.values():
            if host.hung_at_s is not None or len(host.lost_at_s) >= LOSSES_MIN:
                yield host


def _name_and_address(session: Session, connection: Connection) -> tuple[str, str]:
    """With the interface, if the address needs one."""
    interface = "".join(connection.peer.local_address.partition("%")[1:])
    return session.agreement.initiator_name, session.address + interface


def _key(session: Session) -> Hashable:
    return session.tsih, session.started_s
