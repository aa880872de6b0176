"""Detects initiators whose connections fail repeatedly, although every login succeeds.

An MTU mismatch has this effect: small packets arrive and large ones do not. The initiator logs in,
its first large read hangs, and it reconnects. The kernel's TCP state reveals this, because the
initiator keeps sending but never acknowledges the data. A brief outage can look the same, so a
connection that has just carried large packets is not suspected. If a mismatch begins in
mid-session, the initiator's next connection reveals it.

Hosts that are saved or turned off also time out. If two or more hosts of a target have stopped
responding and none remains, the loss of their connections therefore does not count.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from ....server.close_reason import PATH_FAILURES, CloseReason
from ....server.connection import Connection
from ....server.sessions import Session
from ....server.transport.tcp_info import TcpState
from ....util.sockets import ping_command

WINDOW_S = 600.0  # how long a failure counts
TIMEOUTS_MIN = 3  # consecutive TCP retransmission timeouts, which take a second or two
LOSSES_MIN = 3
SILENCE_S = 4.0  # an initiator that reconnects deliberately is silent for less than this
PROOF_S = 60.0  # how long the arrival of large packets rules out an MTU mismatch
HOSTS_KEPT = 256

IPXE_ISID = bytes.fromhex("40002723")  # how iPXE's ISIDs begin: with its IANA enterprise number


@dataclass(slots=True)
class FlappingPath:
    """The recent failures of one path to an initiator. Times are event loop times."""

    initiator: str
    address: str
    packet_length: int | None = None  # the size of a full packet, including the IP header
    hung_at_s: float | None = None  # when large packets last failed to arrive
    lost_at_s: deque[float] = field(default_factory=lambda: deque(maxlen=100))

    @property
    def ping(self) -> str | None:
        """The command that sends a full-size packet, or None if that size is unknown."""
        if self.packet_length is None:
            return None
        return ping_command(self.address, self.packet_length)

    def forget(self, before_s: float) -> bool:
        """Drop the failures before `before_s`. Return True if none remain."""
        if self.hung_at_s is not None and self.hung_at_s < before_s:
            self.hung_at_s = None
        while self.lost_at_s and self.lost_at_s[0] < before_s:
            self.lost_at_s.popleft()
        return self.hung_at_s is None and not self.lost_at_s


@dataclass(slots=True)
class _Traffic:
    """The TCP activity of a connection as of the last update."""

    state: TcpState
    received_at_s: float
    received_bytes: int  # the total of received bytes when packet loss began
    # The count of TCP timeouts when data first arrived after packet loss began.
    timeouts_at_data: int | None = None
    proven_at_s: float | None = None  # when large packets last arrived


class FlappingPaths:
    """Tracks connection failures by initiator name and address."""

    def __init__(self) -> None:
        self._hosts: dict[tuple[str, str], FlappingPath] = {}
        self._traffic: dict[Connection, _Traffic] = {}
        # The connections of clusters whose hosts all stopped responding, as if they were turned
        # off.
        self._turned_off: set[Connection] = set()
        self._now_s = 0.0  # the time of the last update

    def update(self, sessions: Sequence[Session], now_s: float) -> None:
        """Compare each connection's TCP state with the previous one. Called every second."""
        self._now_s = now_s
        self._notice_turned_off(sessions)
        before, self._traffic = self._traffic, {}
        for session in sessions:
            for connection in session.connections.values():
                if (state := connection.tcp_state()) is not None:
                    traffic = before.get(connection)
                    if traffic is None:
                        at_start = state._replace(acknowledged_bytes=0, acknowledged_packets=0)
                        traffic = _Traffic(at_start, now_s, state.received_bytes)
                    self._traffic[connection] = traffic
                    self._compare(session, connection, traffic, state)
        for key in [key for key, host in self._hosts.items() if host.forget(now_s - WINDOW_S)]:
            del self._hosts[key]

    def _notice_turned_off(self, sessions: Iterable[Session]) -> None:
        """Record the connections of clusters that fell silent, until they respond or close."""
        self._turned_off = {
            off_session
            for off_session in self._turned_off
            if not (off_session.closed or off_session.is_responding)
        }
        by_target: dict[object, list[Session]] = defaultdict(list)
        for session in sessions:
            by_target[session.device].append(session)
        for cluster in by_target.values():
            if any(session.is_responding for session in cluster):
                continue
            if len({session.login_result.initiator_name for session in cluster}) > 1:
                for session in cluster:
                    self._turned_off.update(session.connections.values())

    def _compare(
        self, session: Session, connection: Connection, traffic: _Traffic, state: TcpState
    ) -> None:
        if state.received_bytes != traffic.state.received_bytes:
            traffic.received_at_s = self._now_s
        if not traffic.state.timeouts:
            traffic.received_bytes, traffic.timeouts_at_data = state.received_bytes, None
        elif traffic.timeouts_at_data is None and state.received_bytes > traffic.received_bytes:
            traffic.timeouts_at_data = state.timeouts
        if _large_packets_arrived(traffic.state, state):
            traffic.proven_at_s = self._now_s
            if known := self._hosts.get(_name_and_address(session, connection)):
                known.hung_at_s = None
        traffic.state = state
        if traffic.proven_at_s is not None and self._now_s - traffic.proven_at_s < PROOF_S:
            return
        is_there = state.overtaken > 0 or (  # small packets get through while others time out
            traffic.timeouts_at_data is not None and state.timeouts > traffic.timeouts_at_data
        )
        if is_there and state.unacknowledged and state.timeouts >= TIMEOUTS_MIN:
            host = self._host(session, connection)
            host.hung_at_s, host.packet_length = self._now_s, state.packet_length

    def closed(self, session: Session, connection: Connection, reason: CloseReason | str) -> None:
        """Record a session that ended without a logout."""
        if session.login_result.isid.startswith(IPXE_ISID):
            # iPXE abandons its connection at every boot. `_compare` still detects a wrong MTU.
            return
        if connection in self._turned_off:
            return
        traffic = self._traffic.get(connection)
        is_replaced = (  # the initiator reconnected before the server noticed the failure
            reason == CloseReason.REINSTATED
            and traffic is not None
            and self._now_s - traffic.received_at_s >= SILENCE_S
        )
        if is_replaced or reason in PATH_FAILURES:
            host = self._host(session, connection)
            # One outage closes all sessions that the host has on this path, so count it once.
            if not host.lost_at_s or connection.received_at_s >= host.lost_at_s[-1]:
                host.lost_at_s.append(self._now_s)
            if traffic is not None:
                host.packet_length = traffic.state.packet_length

    def _host(self, session: Session, connection: Connection) -> FlappingPath:
        key = _name_and_address(session, connection)
        if key not in self._hosts and len(self._hosts) >= HOSTS_KEPT:
            del self._hosts[next(iter(self._hosts))]
        return self._hosts.setdefault(key, FlappingPath(*key))

    def forget(self, is_meant: Callable[[str], bool]) -> None:
        """Forget the failures of each initiator for whose name `is_meant` returns True."""
        for key, host in [*self._hosts.items()]:
            if is_meant(host.initiator):
                del self._hosts[key]

    def __iter__(self) -> Iterator[FlappingPath]:
        """Iterate over the initiators with an unstable network path."""
        for host in self._hosts.values():
            if host.hung_at_s is not None or len(host.lost_at_s) >= LOSSES_MIN:
                yield host


def _large_packets_arrived(before: TcpState, after: TcpState) -> bool:
    """Return whether the initiator has acknowledged large packets between two states.

    The kernel reports only totals, so this judges by the average length. The average is less than a
    full packet, because each response ends with a short one.
    """
    length = after.acknowledged_bytes - before.acknowledged_bytes
    if length < after.packet_length:
        return False
    if before.timeouts >= TIMEOUTS_MIN:
        return True  # the packets that hung have arrived after all
    packets = after.acknowledged_packets - before.acknowledged_packets
    return length > packets * after.packet_length / 2


def _name_and_address(session: Session, connection: Connection) -> tuple[str, str]:
    """Return the initiator name and address, including the zone of a link-local address."""
    interface = "".join(connection.peer.local_address.partition("%")[1:])
    return session.login_result.initiator_name, connection.peer.address + interface
