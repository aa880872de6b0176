"""Predicts whether the connected hosts could log in again under a changed config.

A reload leaves most sessions open, so a host may notice a change only weeks later, when it
reconnects. Instead of having a rule for each config key, this module replays each host's last login
with the code that will decide its next one. Whatever would also go wrong under the old config is
not reported. `registrations` covers what is stored for hosts, whether or not they are connected.

Everything here works on copies of the server's state, so that it can run in a thread.
"""

import secrets
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from ...config.model import Config
from ...config.values import Endpoint
from ...iscsi.target.login import LoginResult
from ...iscsi.target.replay import replay_login
from ...iscsi.text import ProtocolError
from ..identity.port_numbers import plan_ports
from ..limits.descriptors import CONNECTIONS_MAX
from ..login_policy import PeerPolicy
from ..portal import Peer, Portal, Portals, portal_for
from ..running_config import RunningConfig
from ..sessions import Session, why_full
from .plan import Finding, new_findings


@dataclass(frozen=True, slots=True)
class ConnectedHost:
    """A copy of what the prediction needs from a host's normal (not discovery) session."""

    login: LoginResult
    peers: tuple[Peer, ...]
    """The session's connections, oldest first."""
    luns: Mapping[int, str]

    @classmethod
    def of(cls, session: Session) -> Self:
        nexus = session.nexus
        assert nexus is not None
        return cls(
            session.login_result,
            tuple(connection.peer for connection in session.connections.values()),
            {lun: unit.name for lun, unit in nexus.luns.items()},
        )

    @property
    def target(self) -> str:
        return self.login.options.name or ""


class Layout(NamedTuple):
    """A config, with the numbers of its portals and target ports."""

    config: Config
    portals: Sequence[Portal]
    ports: Mapping[tuple[str, int], int]

    @classmethod
    def planned(cls, config: Config, portals: Portals, running: RunningConfig) -> Self:
        """Return the layout that a reload to `config` would give the server. Stores nothing."""
        planned = portals.planned(config.server.portals)
        tags = [portal.group_tag for portal in planned]
        return cls(config, planned, plan_ports(list(config.targets), tags, running.ports))


def next_login_findings(
    hosts: Sequence[ConnectedHost], before: Layout, after: Layout
) -> list[Finding]:
    """Return what the change from `before` to `after` does to the next login of these hosts."""
    old, new = before.config, after.config
    if (old.server, old.targets) == (new.server, new.targets):
        return []
    old_server, new_server = _Rehearsal(before), _Rehearsal(after)
    findings: dict[Finding, None] = {}  # a host may have several sessions
    for host in hosts:
        old_target, new_target = old.targets.get(host.target), new.targets.get(host.target)
        if old.server != new.server or old_target != new_target:
            known = [*old_server.log_in(host)]
            findings |= dict.fromkeys(new_findings(known, new_server.log_in(host)))
        else:  # the host is unaffected, but still counts towards the server's limits
            old_server.count(host)
            new_server.count(host)
    return [*findings]


class _Rehearsal:
    """A server without sockets or disks, at which the hosts log in one after another."""

    def __init__(self, layout: Layout) -> None:
        self._running = RunningConfig(layout.config, {})
        self._running.portals = layout.portals
        self._connections: Counter[str] = Counter()  # by address
        self._connection_count = 0
        # Session counts by target, and by initiator name, address, or "" for the target's total
        self._sessions: Counter[tuple[str, str]] = Counter()

    def count(self, host: ConnectedHost) -> None:
        """Count a host's session and connections."""
        self._connections.update(peer.address for peer in host.peers)
        self._connection_count += len(host.peers)
        for key in ("", host.login.initiator_name, host.peers[0].address):
            self._sessions[host.target, key] += 1

    def log_in(self, host: ConnectedHost) -> Iterator[Finding]:
        """Replay the host's login, and yield a finding for each thing that would no longer work."""
        reached = [self._connect(peer) for peer in host.peers]
        for old_peer, peer in zip(host.peers, reached, strict=True):
            if (reason := self._why_denied(host, old_peer, peer, reached[0])) is not None:
                text = f"will not be able to log in again: {reason}"
                target = self._running.config.targets.get(host.target)
                is_withdrawn = target is None or not target.enabled
                yield _finding(host, old_peer, text, is_requested=is_withdrawn)
            elif peer is not None:
                yield from self._luns(host, peer)
                yield from self._discovery(host, peer)
        self.count(host)

    def _connect(self, peer: Peer) -> Peer | None:
        """Return `peer` with the portal that it would reconnect to, or None if there is none."""
        portal = portal_for(self._running.portals, peer.local_endpoint)
        return None if portal is None else replace(peer, portal=portal)

    def _why_denied(
        self, host: ConnectedHost, old_peer: Peer, peer: Peer | None, leading: Peer | None
    ) -> str | None:
        """Return why a connection of the host could not log in again, or None if it could.

        `peer` is `old_peer` after reconnecting, and `leading` is the session's first connection
        after reconnecting. Each is None if no portal would accept it.
        """
        if peer is None:
            return f"no portal listens on {old_peer.local_endpoint}"
        if self._running.config.server.is_disabled(peer.local_address):
            return f"iSCSI is disabled on {peer.local_address}"
        if leading is not None and peer.portal != leading.portal:
            return "the connections of one session cannot use different portals"
        try:
            replay_login(host.login, PeerPolicy(self._running, peer), secrets.token_bytes)
        except ProtocolError as error:
            return str(error)
        return self._why_no_room(host, peer)

    def _why_no_room(self, host: ConnectedHost, peer: Peer) -> str | None:
        server = self._running.config.server
        if self._connection_count + len(host.peers) > (server.max_connections or CONNECTIONS_MAX):
            return "the connected hosts need more connections than max_connections allows"
        needed = sum(other_peer.address == peer.address for other_peer in host.peers)
        if self._connections[peer.address] + needed > server.max_connections_per_address:
            return "it needs more connections than max_connections_per_address allows"
        by_name = self._sessions[host.target, host.login.initiator_name]
        by_address = self._sessions[host.target, peer.address]
        target = self._running.targets.get(host.target)
        return why_full(target, self._sessions[host.target, ""], max(by_name, by_address))

    def _luns(self, host: ConnectedHost, peer: Peer) -> Iterator[Finding]:
        name = host.login.initiator_name
        luns = self._running.targets.luns_for(host.target, name, peer.source) or {}
        mapped = self._running.config.targets[host.target].disks
        for lun, disk in host.luns.items():
            if luns.get(lun) != disk:
                text = f'will no longer have disk "{disk}" as LUN {lun}'
                finding = _finding(host, peer, text, is_requested=disk not in mapped)
                applied_text = _sentence(host, peer, f'no longer has disk "{disk}" as LUN {lun}')
                yield replace(finding, applied_text=applied_text)

    def _discovery(self, host: ConnectedHost, peer: Peer) -> Iterator[Finding]:
        own = Endpoint(peer.local_address.partition("%")[0], peer.local_endpoint.port)
        listed = [endpoint for endpoint, _ in PeerPolicy(self._running, peer).addresses()]
        if own not in listed:
            text = (
                f"is connected to {own}, which discovery will no longer return. Unless the server"
                " is behind NAT, add that address to advertise"
            )
            yield _finding(host, peer, text)


def _finding(host: ConnectedHost, peer: Peer, text: str, *, is_requested: bool = False) -> Finding:
    return Finding(("targets", host.target), _sentence(host, peer, text), is_requested=is_requested)


def _sentence(host: ConnectedHost, peer: Peer, text: str) -> str:
    return f"On target {host.target}, {host.login.initiator_name} at {peer.address} {text}."
