"""All connections of the server: their limits, shared resources and periodic checks.

When there are too many connections, a new one replaces a connection that has no normal session: the
oldest one at the address that has the most such connections. No client can therefore lock
initiators out by holding connections open. What the old connection has sent is irrelevant, because
a single byte could pass for the start of a login.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set

from ..disks.hosts.record import HostRecord
from ..iscsi.constants import LoginStatus
from ..iscsi.framing import RECEIVE_BUFFER_LENGTH, BufferPool
from ..iscsi.target.connection import TargetConnection
from ..iscsi.target.events import LoginFailed, LoginHeld
from ..iscsi.target.login import LoginError, LoginResult, TargetMoved
from ..log import log_event, never_raises
from ..scsi.logical_unit import LogicalUnit
from ..scsi.target_device import TargetDevice
from ..util import shell
from ..util.event_loop import running_reactor
from ..util.memory import keep_heap, trim_heap
from ..util.rounding import div_round_up
from ..util.tasks import periodically
from ..util.threads import run_in_thread
from .blackhole import CutCable
from .close_reason import CloseReason
from .connection import Connection
from .limits.connection_memory import ARENA_LENGTH, ARENAS_KEPT
from .limits.descriptors import CONNECTIONS_MAX, room_for_connections
from .limits.host import available_bytes, available_processors
from .limits.memory_budget import MIB, MemoryBudget, default_limit_bytes, needed_host_bytes
from .limits.time_slices import TimeSlices
from .login_policy import REPLACED, PeerPolicy
from .login_routing import DeferredLogins
from .portal import Peer
from .running_config import RunningConfig
from .sessions import Session, SessionRegistry
from .stale_registrations import warn_of_stale_registrations
from .tracing.monitor import Monitor
from .transport.liveness import NO_RESPONSE_S

CHECK_INTERVAL_S = 1.0
FEW_CONNECTIONS = 256  # the server warns if its limit on connections is lower than this
# An initiator that stalls in a transfer is disconnected after this time, which is the disk timeout
# of Windows. While other connections are waiting for memory, ping_timeout_s applies instead.
STALL_TIMEOUT_S = 60.0
LOGOUT_TIMEOUT_S = 3.0  # how long initiators have to log out after a reload denies them

_log = logging.getLogger(__name__)


class ConnectionLimits:
    """Counts connections, in total and per address, and closes old ones to make room."""

    def __init__(self, total: int = 1, per_address: int = 1) -> None:
        self.total = total
        self.per_address = per_address
        self._by_address: dict[str, set[Connection]] = {}
        self._without_session: dict[str, dict[Connection, None]] = {}  # oldest first
        self.count = 0

    def make_room(self, address: str) -> bool:
        """Return whether `address` may open another connection, closing others if necessary."""
        while len(self._by_address.get(address, ())) >= self.per_address:
            if not self._close_oldest(self._without_session.get(address)):
                return False
        while self.count >= self.total:
            if not self._close_oldest(max(self._without_session.values(), key=len, default=None)):
                return False
        return True

    def add(self, connection: Connection) -> None:
        address = connection.peer.address
        self._by_address.setdefault(address, set()).add(connection)
        self._without_session.setdefault(address, {})[connection] = None
        self.count += 1

    def keep(self, connection: Connection) -> None:
        """Protect a connection that has a normal session from being closed to make room."""
        address = connection.peer.address
        connections = self._without_session.get(address, {})
        connections.pop(connection, None)
        if not connections:
            self._without_session.pop(address, None)

    def remove(self, connection: Connection) -> None:
        """Stop counting a connection. Idempotent."""
        self.keep(connection)
        address = connection.peer.address
        connections = self._by_address.get(address, set())
        if connection in connections:
            connections.remove(connection)
            self.count -= 1
        if not connections:
            self._by_address.pop(address, None)

    def _close_oldest(self, connections: Iterable[Connection] | None) -> bool:
        """Close the first connection. Return False if there is none."""
        connection = next(iter(connections or ()), None)
        if connection is None:
            return False
        log_event(
            _log,
            logging.WARNING,
            "connection_dropped",
            peer=connection.peer,
            reason="too many connections, and this one has no session",
        )
        connection.close(CloseReason.TOO_MANY_CONNECTIONS)
        self.remove(connection)
        return True


class Connections:
    """All connections (a `ConnectionOwner`)."""

    def __init__(self, running: RunningConfig, hosts: HostRecord) -> None:
        self._running = running
        self.open: set[Connection] = set()
        self._one_ended = asyncio.Event()
        self.limits = ConnectionLimits()
        self.update_limits()
        self.time_slices = TimeSlices()
        self.monitor = Monitor()
        # On a single processor, polling would delay the very work that it is waiting for.
        if available_processors() >= 2:
            running_reactor().set_polling(running.config.server.poll_us / 1e6)
        self.memory = MemoryBudget(
            running.config.server.memory_limit or default_limit_bytes(available_bytes())
        )
        keep_heap()
        self._receive_buffers = BufferPool(RECEIVE_BUFFER_LENGTH)
        self._arenas = BufferPool(ARENA_LENGTH, ARENAS_KEPT)
        self.sessions = SessionRegistry(running, hosts)
        self._held_logins = DeferredLogins()
        self._cut_cables: dict[str, CutCable] = {}  # by initiator
        self.logins: Counter[str] = Counter()  # by result
        # Called with the reason when a host's normal session has ended without a logout
        self.on_lost: Callable[[Session, Connection, CloseReason | str], None] = lambda *_: None

    def update_limits(self) -> None:
        """Recompute the limits, reserving descriptors for the current disks and state files."""
        server = self._running.config.server
        self.limits.per_address = server.max_connections_per_address
        wanted = server.max_connections or CONNECTIONS_MAX
        self.limits.total = min(wanted, room_for_connections(self.limits.count))

    def warn_of_few_descriptors(self) -> None:
        configured = self._running.config.server.max_connections
        wanted = configured or FEW_CONNECTIONS
        if self.limits.total < wanted:
            log_event(
                _log,
                logging.WARNING,
                "few_descriptors",
                max_connections=configured,
                possible=self.limits.total,
                hint=shell.advice(
                    posix="raise the open file limit: ulimit -Hn, LimitNOFILE= in the systemd unit,"
                    " or docker run --ulimit nofile=",
                    windows="the server supports no more on Windows; lower max_connections",
                ),
            )

    def warn_of_low_memory(self) -> None:
        host_bytes = available_bytes()
        needed_bytes = needed_host_bytes(self._running.config.server.memory_limit)
        if host_bytes < needed_bytes:
            # Report the shortfall rather than the total. The kernel reserves some RAM, so the total
            # could equal what the machine already has installed.
            missing_mib = div_round_up(needed_bytes - host_bytes, MIB)
            log_event(
                _log,
                logging.WARNING,
                "memory_low",
                available_bytes=host_bytes,
                needed_bytes=needed_bytes,
                hint="the server can be killed under load, because it can use only"
                f" {host_bytes // MIB} MiB; add at least {missing_mib} MiB (RAM,"
                " docker run --memory, or MemoryMax= in the systemd unit)",
            )

    def accept(self, accepted: socket.socket, peer: Peer) -> None:
        """Serve a new connection, or close it if its address is disabled or there are too many."""
        if self._running.config.server.is_disabled(peer.local_address):
            reason = f"iSCSI is disabled on {peer.local_address}"
            hint = "connect to another address, or see `pyiscsi-target portal enable`"
        elif not self.limits.make_room(peer.address):
            reason = "too many connections"
            hint = "see max_connections and max_connections_per_address"
        else:
            policy = PeerPolicy(self._running, peer)
            engine = TargetConnection(policy, secrets.token_bytes, self._receive_buffers)
            connection = Connection(accepted, peer, engine, self, self._arenas, self.memory)
            self.open.add(connection)
            self.limits.add(connection)
            return
        log_event(_log, logging.WARNING, "connection_refused", peer=peer, reason=reason, hint=hint)
        status = LoginStatus.SERVICE_UNAVAILABLE
        self._running.denied_logins.add("", peer.address, "", f"{reason}; {hint}", status)
        accepted.close()

    def close_disabled(self) -> None:
        """Close the logins and discovery sessions on disabled addresses."""
        normal = self._connections_where(lambda session: session.nexus is not None)
        for connection in self.open.difference(normal):
            if self._running.config.server.is_disabled(connection.peer.local_address):
                connection.close("its address has been disabled")

    def drop_users(self, units: Set[LogicalUnit], reason: str) -> None:
        """Close the sessions that use any of these disks, and abort their commands immediately."""

        def uses(session: Session) -> bool:
            return session.nexus is not None and not units.isdisjoint(session.nexus.luns.values())

        for connection in self._connections_where(uses):
            connection.announce_drop()
            connection.close(reason)

    # `ConnectionOwner`

    def open_session(self, login_result: LoginResult, connection: Connection) -> Session:
        if cable := self._cut_cables.get(login_result.initiator_name):
            cable.swallow_login(connection)
            raise LoginError(LoginStatus.SERVICE_UNAVAILABLE, CloseReason.INJECTED_FREEZE)
        session = self.sessions.open(login_result, connection, connection.peer.address)
        self.logins["accepted"] += 1
        if session.nexus is None:  # discovery is open to everybody
            return session
        self.limits.keep(connection)
        self._running.validations.session_opened(session.nexus)
        if not session.nexus.is_validator:
            self._running.denied_logins.forget(
                login_result.initiator_name,
                connection.peer.address,
                login_result.options.name or "",
            )
            warn_of_stale_registrations(session.nexus, self._running)
        return session

    def login_held(self, event: LoginHeld, connection: Connection) -> None:
        find_target = self._running.find_target
        assert find_target is not None
        self._held_logins.add(event, connection, find_target)

    def login_refused(self, event: LoginFailed, peer: Peer) -> None:
        if event.target_name == REPLACED:  # a takeover notice from another gateway, not a login
            return
        status = event.error.status
        self.logins[status.name.lower()] += 1
        if isinstance(event.error, TargetMoved):
            log_event(
                _log,
                logging.INFO,
                "login_redirected",
                initiator=event.initiator_name,
                target=event.target_name,
                peer=peer,
                to=event.error.address,
            )
            return
        log_event(
            _log,
            logging.WARNING,
            "login_denied",
            initiator=event.initiator_name or None,
            target=event.target_name or None,
            peer=peer,
            status=f"{status:04x}",
            reason=event.error,
            hint=self._running.allow_hint if status == LoginStatus.AUTHORIZATION_FAILURE else None,
        )
        if not peer.is_validator:
            self._running.denied_logins.add(
                event.initiator_name,
                peer.address,
                event.target_name,
                event.error.message,
                status,
                is_own_user=peer.is_own_user,
            )

    def session_closed(self, tsih: int, reason: CloseReason | str, *, nexus_lost: bool) -> None:
        session = self.sessions.by_tsih[tsih]
        session.has_hung_up = reason in (CloseReason.CLOSED_BY_INITIATOR, CloseReason.RESET)
        self.sessions.close(session, nexus_lost=nexus_lost)
        if session.nexus is None:
            return
        self._running.validations.session_closed(session.nexus)
        if not session.nexus.is_validator:
            # If the initiator has already reconnected, this session's registration may now be
            # stale.
            warn_of_stale_registrations(session.nexus, self._running)
            is_frozen = session.login_result.initiator_name in self._cut_cables
            if not (session.connection.closing or is_frozen):
                never_raises(self.on_lost)(session, session.connection, reason)

    def connection_closed(self, connection: Connection) -> None:
        self.limits.remove(connection)
        self._held_logins.remove(connection)
        self._wake_waiters()

    def connection_ended(self, connection: Connection) -> None:
        self.open.discard(connection)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._one_ended.set()
        self._one_ended = asyncio.Event()

    def close_sessions(self, device: TargetDevice, reason: CloseReason) -> None:
        for connection in self._connections_where(lambda session: session.device is device):
            connection.close(reason)

    # Fault injection

    def drop(self, initiator: str | None = None) -> int:
        """Close the connections of an initiator, or of all, as if the network had failed.

        Returns the number of sessions that were closed.
        """
        before = len(self.sessions.by_tsih)
        for connection in self._connections_of(initiator):
            connection.close(CloseReason.INJECTED_DROP)
        return before - len(self.sessions.by_tsih)

    def corrupt(self, initiator: str | None = None) -> int:
        """Send a wrong digest with the next data on each connection of an initiator, or of all.

        Returns the number of affected connections, which excludes those without data digests.
        """
        return sum(connection.corrupt_next_data() for connection in self._connections_of(initiator))

    @contextlib.contextmanager
    def freeze(self, initiator: str) -> Iterator[Callable[[], int]]:
        """Simulate a cut cable for an initiator. Yields a function that counts its commands."""
        cable = self._cut_cables[initiator] = CutCable()
        for connection in self._connections_of(initiator):
            cable.cut(connection)
        yield cable.count_commands
        del self._cut_cables[initiator]
        cable.plug_in()

    def _connections_of(self, initiator: str | None) -> list[Connection]:
        """Return the connections that have a session, of one initiator or of all."""
        return self._connections_where(
            lambda session: initiator in (None, session.login_result.initiator_name)
        )

    def _connections_where(self, wanted: Callable[[Session], bool]) -> list[Connection]:
        """Return the connections of the sessions that are `wanted`."""
        sessions = filter(wanted, self.sessions.by_tsih.values())
        return [connection for session in sessions for connection in session.connections.values()]

    # Timers

    async def watch(self) -> None:
        """Check the connections and free unused memory periodically, until cancelled."""
        await asyncio.gather(
            periodically(self._check, self._check_interval_s),
            periodically(self._free_memory, CHECK_INTERVAL_S),
        )

    def _check_interval_s(self) -> float:
        server = self._running.config.server
        return min(CHECK_INTERVAL_S, server.ping_timeout_s / 2, server.login_timeout_s / 2)

    def _check(self) -> None:
        server = self._running.config.server
        stall_timeout_s = server.ping_timeout_s if self.memory.short else STALL_TIMEOUT_S
        now_s = asyncio.get_running_loop().time()
        for connection in list(self.open):
            connection.check(now_s, server, stall_timeout_s)
        self._probe_other_sessions()
        self.update_limits()

    def _probe_other_sessions(self) -> None:
        """Ping the quiet sessions that share a host or a target with an unresponsive session.

        That shows within seconds whether a path, a host or the whole cluster has failed.
        """
        sessions = [
            open_session
            for open_session in self.sessions.by_tsih.values()
            if open_session.nexus is not None
        ]
        suspects = [session for session in sessions if not session.is_responding]
        hosts = {suspect.login_result.initiator_name for suspect in suspects}
        devices = {suspect.device for suspect in suspects}
        for session in sessions:
            is_related = session.login_result.initiator_name in hosts or session.device in devices
            if is_related and session.silent_s > NO_RESPONSE_S:
                session.probe()

    async def _free_memory(self) -> None:
        self._receive_buffers.shrink()
        self._arenas.shrink()
        if self.memory.is_past_peak():
            await run_in_thread(trim_heap)

    # Shutdown

    def request_logout(self, within_s: float) -> None:
        """Ask all initiators to log out."""
        for connection in list(self.open):
            connection.request_logout(max(1, round(within_s)))

    def close(self, reason: str) -> None:
        for connection in list(self.open):
            connection.announce_drop()
            connection.close(reason)

    async def end_sessions(self, sessions: Iterable[Session], reason: str) -> None:
        """Request logouts, close the sessions that remain, and wait for all their commands."""
        ending = {
            open_connection
            for session in sessions
            for open_connection in session.connections.values()
        }
        for connection in ending:
            connection.request_logout(round(LOGOUT_TIMEOUT_S))
        await self.wait_until_ended(LOGOUT_TIMEOUT_S, ending)
        for connection in ending:
            connection.announce_drop()
        await asyncio.gather(*(connection.end(reason) for connection in ending))

    async def wait_until_closed(self) -> None:
        """Wait until all sockets are closed. Disks may still be working on their commands."""
        while self.limits.count:
            await self._one_ended.wait()

    async def wait_until_ended(
        self, timeout_s: float, connections: Set[Connection] | None = None
    ) -> None:
        """Wait until these connections, or all, have ended, but at most `timeout_s`."""
        connections = self.open if connections is None else connections
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not self.open.isdisjoint(connections):
                    await self._one_ended.wait()
