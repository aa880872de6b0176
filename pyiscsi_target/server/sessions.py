"""The sessions of the server: opening, reinstatement and limits (RFC 7143 section 6.3).

All of this is synchronous, so a login never waits for a disk.
"""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

from ..config.model import TargetConfig
from ..disks.hosts.record import HostRecord, MayGet
from ..iscsi.constants import LoginStatus
from ..iscsi.target.login import NO_TARGET, LoginError, LoginResult
from ..iscsi.target.session import TargetSession
from ..scsi.logical_unit import MappedNexus
from ..scsi.stale_hosts import fresh_start_commands, is_fresh_login
from ..scsi.target_device import TargetDevice
from ..scsi.task import Task
from .access.acl import Source
from .close_reason import CloseReason
from .connection import Connection
from .running_config import RunningConfig

TSIH_MAX = 0xFFFF
OWN_SESSIONS = 8  # sessions that each initiator may always have on a target, for multipath

# SCSI initiator port name, target name and portal group tag. Each key has at most one session.
SessionKey = tuple[str, str | None, int]


@dataclass(slots=True, eq=False)
class Session:
    """An open session. `nexus` and `device` are None in a discovery session."""

    tsih: int
    login_result: LoginResult
    connections: dict[int, Connection]  # by CID, oldest first
    address: str  # of the first connection
    protocol: TargetSession  # the command window, keys and outstanding commands
    device: TargetDevice | None = None
    nexus: MappedNexus | None = None
    started_s: float = field(default_factory=time.time)
    has_hung_up: bool = False  # the initiator closed or reset the connection, a sign of life
    # The bytes moved by connections that have left the session.
    _former_bytes: Counter[str] = field(default_factory=Counter)

    @property
    def connection(self) -> Connection:
        """The oldest connection. Closing any connection closes the session."""
        return next(iter(self.connections.values()))

    def remove(self, cid: int) -> None:
        """Remove a connection from a session that has others."""
        self._former_bytes.update(self.connections.pop(cid).bytes_moved())

    @property
    def age_s(self) -> float:
        return asyncio.get_running_loop().time() - self.connection.opened_at_s

    @property
    def silent_s(self) -> float:
        """How long the initiator has sent nothing on any connection."""
        if self.has_hung_up:
            return 0.0
        received_at_s = max(connection.received_at_s for connection in self.connections.values())
        return asyncio.get_running_loop().time() - received_at_s

    @property
    def is_responding(self) -> bool:
        return any(connection.is_responding for connection in self.connections.values())

    @property
    def has_left(self) -> bool:
        # Linux obeys a request to log out with its file systems mounted.
        return self.protocol.has_logged_out and not self.protocol.was_asked_to_log_out

    @property
    def appears_alive(self) -> bool:
        """Like `is_responding`, but also false if a ping for the status display is overdue."""
        return any(connection.appears_alive for connection in self.connections.values())

    def probe(self, *, is_poll: bool = False) -> None:
        """Ping the initiator on each connection."""
        for connection in self.connections.values():
            connection.probe(is_poll=is_poll)

    def fence(self, unit: object) -> None:
        """Keep the outstanding commands from writing to a logical unit, wherever they wait."""
        for command in self.protocol.commands.values():
            command.fenced_from = {*command.fenced_from, unit}
            if isinstance(command.task, Task):
                command.task.fenced_from = command.fenced_from

    def counters(self) -> dict[str, float]:
        """Return the session's totals of commands, waiting time and bytes.

        They come from existing state, so that the fast path has to count nothing.
        """
        moved = self._former_bytes.copy()
        for connection in self.connections.values():
            moved.update(connection.bytes_moved())
        waited_s = self.nexus.waited_s if self.nexus is not None else 0.0
        return {"commands": self.protocol.window.count(), "waited_s": waited_s, **moved}

    @property
    def key(self) -> SessionKey:
        return session_key(self.login_result)

    @property
    def log_fields(self) -> dict[str, str]:
        """The fields of log events about the session."""
        login_result = self.login_result
        return {
            "initiator": login_result.initiator_name,
            "target": login_result.options.name or NO_TARGET,
            "isid": login_result.isid.hex(),
        }


def session_key(login_result: LoginResult) -> SessionKey:
    """Return the key of the session that a login requests."""
    options = login_result.options
    return login_result.initiator_port_name, options.name, options.portal_group_tag


def why_full(config: TargetConfig | None, total: int, own: int) -> str | None:
    """Return why a host cannot open another session on a target, or None if it can.

    The host has `own` of the target's `total` sessions. From `OWN_SESSIONS` on, it gets another
    session only if more than `own` are free, so that the last ones are left for other hosts. If the
    config sets `max_sessions`, one host may take them all.
    """
    limit = config.limits.max_sessions if config else TSIH_MAX  # discovery has no config
    is_set = config is not None and "max_sessions" in config.limits.model_fields_set
    free = limit - total
    if free > (own if own >= OWN_SESSIONS and not is_set else 0):
        return None
    why = f"there are {total} sessions"
    if free > 0:
        why = f"this host has {own} sessions, and the last {free} are left for others"
    advice = f"; raise max_sessions in the limits of the target, which is {limit}"
    return why + (advice if config else "")


@dataclass(slots=True)
class SessionRegistry:
    """The open sessions by TSIH and by key."""

    running: RunningConfig
    hosts: HostRecord
    by_tsih: dict[int, Session] = field(default_factory=dict)
    by_key: dict[SessionKey, Session] = field(default_factory=dict)
    _last_tsih: int = 0

    def count_by_target(self) -> dict[str, int]:
        """Return the number of open sessions by target name, with "" for discovery."""
        return dict(Counter(s.login_result.options.name or "" for s in list(self.by_key.values())))

    def open(self, login_result: LoginResult, connection: Connection, address: str) -> Session:
        """Open or join the session that a login has negotiated, and close what it replaces.

        Raises LoginError.
        """
        key = session_key(login_result)
        kept = self._session_to_keep(login_result, key)
        if kept is not None and kept.connections.keys() != {login_result.cid}:
            self._join(kept, login_result, connection)
            return kept
        if (old := self.by_key.get(key)) is not None:
            old.connection.close(CloseReason.REINSTATED, nexus_lost=kept is None)
        session = Session(
            tsih=kept.tsih if kept is not None else self._new_tsih(login_result, address),
            login_result=login_result,
            connections={login_result.cid: connection},
            address=address,
            protocol=kept.protocol if kept is not None else TargetSession(login_result.parameters),
        )
        self._attach(session, kept, connection.peer.source)
        self.by_tsih[session.tsih] = self.by_key[key] = session
        return session

    def _session_to_keep(self, login_result: LoginResult, key: SessionKey) -> Session | None:
        """Return the session that continues on this connection (section 6.3.4), if any."""
        if login_result.tsih == 0:
            return None
        session = self.by_tsih.get(login_result.tsih)
        if session is None or session.key != key:
            raise LoginError(LoginStatus.SESSION_DOES_NOT_EXIST, f"no session {login_result.tsih}")
        return session

    def _join(self, session: Session, login: LoginResult, new: Connection) -> None:
        """Add a connection to a session, replacing any connection that has the same CID."""
        limit = session.protocol.parameters.max_connections
        old = session.connections.get(login.cid)
        if session.nexus is None or (old is None and len(session.connections) >= limit):
            message = f"MaxConnections is {limit}; see connections_per_session of the target"
            raise LoginError(LoginStatus.TOO_MANY_CONNECTIONS, message)
        if any(connection.closing for connection in session.connections.values()):
            raise LoginError(LoginStatus.SESSION_DOES_NOT_EXIST, "its session is closing")
        luns = self.running.luns_for(
            login.options.name or "", login.initiator_name, new.peer.source
        )
        if luns != session.nexus.luns:
            message = "this address gets other LUNs than the session that it tried to join"
            raise LoginError(LoginStatus.AUTHORIZATION_FAILURE, message)
        if old is not None:
            old.remove_from_session(CloseReason.REINSTATED)
        session.connections[login.cid] = new

    def _new_tsih(self, login_result: LoginResult, address: str) -> int:
        if len(self.by_tsih) >= TSIH_MAX:
            message = f"the server has {TSIH_MAX} sessions, which is the most that iSCSI allows"
            raise LoginError(LoginStatus.OUT_OF_RESOURCES, message)
        target, initiator = login_result.options.name, login_result.initiator_name
        if (reason := self.why_full(target, initiator, address)) is not None:
            raise LoginError(LoginStatus.OUT_OF_RESOURCES, reason)
        while True:
            self._last_tsih = self._last_tsih % TSIH_MAX + 1
            if self._last_tsih not in self.by_tsih:
                return self._last_tsih

    def why_full(self, target: str | None, initiator: str, address: str) -> str | None:
        """Return why the target has no room for another session of this initiator, or None.

        Initiators can lie about their names, so sessions are counted by name and by address,
        whichever gives more.
        """
        sessions = [s for s in self.by_key.values() if s.login_result.options.name == target]
        own = max(
            sum(session.login_result.initiator_name == initiator for session in sessions),
            sum(session.address == address for session in sessions),
        )
        return why_full(self.running.targets.get(target or ""), len(sessions), own)

    def _attach(self, session: Session, kept: Session | None, source: Source) -> None:
        """Create a session's I_T nexus (section 4.4.3), or reuse that of the `kept` session."""
        login_result = session.login_result
        name = login_result.options.name
        if name is None:
            return
        if name not in self.running.devices and self.running.targets.get(name) is not None:
            raise LoginError(LoginStatus.SERVICE_UNAVAILABLE, "its disks are not available yet")
        luns = self.running.luns_for(name, login_result.initiator_name, source)
        if kept is not None and kept.device is not None and kept.nexus is not None:
            if luns != kept.nexus.luns:  # a reload has just changed the LUNs
                self._detach(kept)
                raise LoginError(LoginStatus.SESSION_DOES_NOT_EXIST, "its LUNs have changed")
            session.device, session.nexus = kept.device, kept.nexus
            session.nexus.transport = session
            return
        tag = login_result.options.portal_group_tag
        port = self.running.ports.get((name, tag))
        if luns is None or port is None:  # `port` is None if a reload just removed the portal
            raise LoginError(
                LoginStatus.AUTHORIZATION_FAILURE, "the initiator is not allowed on this target"
            )
        session.device = self.running.devices[name]
        session.nexus = MappedNexus(
            initiator_name=login_result.initiator_name,
            initiator_port_name=login_result.initiator_port_name,
            target_port_name=f"{name},t,0x{tag:04x}",
            relative_target_port=port,
            luns=luns,
        )
        session.nexus.limit = self.running.rate_limit_for(name, login_result.initiator_name, source)
        session.nexus.transport = session
        session.nexus.is_validator = session.connection.peer.is_validator
        if not session.nexus.is_validator:
            isid, cmd_sn = login_result.isid, login_result.cmd_sn
            session.nexus.fresh_start_commands = fresh_start_commands(isid, cmd_sn)
            is_fresh = is_fresh_login(login_result.initiator_name, isid, cmd_sn)
            may_get = self._may_get(name, session.nexus)
            self.hosts.logged_in(session.nexus, name, may_get, is_fresh=is_fresh)
        session.device.attach(session.nexus)

    def luns_changed(self, nexus: MappedNexus, target: str) -> None:
        """Remember the LUNs that a reload has given to a session that stays open."""
        if not nexus.is_validator:
            self.hosts.luns_changed(nexus, target, self._may_get(target, nexus))

    def _may_get(self, target: str, nexus: MappedNexus) -> MayGet:
        return partial(self.running.targets.may_get, target, nexus.initiator_name)

    def close(self, session: Session, *, nexus_lost: bool) -> None:
        """Remove a session whose connection has closed, and abort its tasks.

        Its nexus is detached, unless a new connection continues it. Running tasks end later.
        """
        self.by_tsih.pop(session.tsih, None)
        if self.by_key.get(session.key) is session:
            del self.by_key[session.key]
        if session.device is None or session.nexus is None:
            return
        if nexus_lost:
            self._detach(session)
        else:
            luns = [command.lun for command in session.protocol.commands.values()]
            session.device.abort_tasks(session.nexus, luns)
        session.nexus.transport = None  # breaks a reference cycle

    def _detach(self, session: Session) -> None:
        assert session.device is not None
        assert session.nexus is not None
        session.device.detach(session.nexus)
        if not session.nexus.is_validator:
            self.hosts.session_ended(session.nexus, has_logged_out=session.has_left)
