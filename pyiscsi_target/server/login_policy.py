"""The answers that a login needs about one peer (`iscsi.target.login.LoginPolicy`).

Combines the access control of `targets` with the address of the peer and the portal that it uses.
"""

import ipaddress
import logging
from collections.abc import Iterator, Sequence

from ..config import iscsi_names
from ..config.advertising import all_on_loopback
from ..config.values import Endpoint
from ..iscsi.constants import LoginStatus
from ..iscsi.keys import Limits
from ..iscsi.target.login import NO_TARGET, LoginError, LoginOptions
from ..log import log_event
from .access.acl import Address, credentials, engine_limits, parse_address
from .access.denied_logins import ADMIT_HINT
from .local_addresses import in_container
from .portal import Peer, Portal
from .running_config import RunningConfig

DISCOVERY_LIMITS = Limits()
REPLACED = "iqn.2026-11.org.pyiscsi-target:replaced"  # no target: see `pair.takeover_notice`

_ADVERTISE_HINT = (
    "initiators outside of this container's network cannot reach these addresses; for them, set"
    " advertise in [server]"
)

_log = logging.getLogger(__name__)


class PeerPolicy:
    """The `LoginPolicy` of one connection."""

    def __init__(self, service: RunningConfig, peer: Peer) -> None:
        self._service = service
        self._peer = peer

    def discovery_terms(self, initiator_name: str) -> LoginOptions:
        """Every initiator may log in, and sees only the targets that admit it."""
        _refuse_other_forms(initiator_name)
        return LoginOptions(
            name=None,
            limits=DISCOVERY_LIMITS,
            portal_group_tag=self._peer.portal.group_tag,
            credentials=credentials(self._service.config.server.discovery),
        )

    def target_terms(self, initiator_name: str, target_name: str) -> LoginOptions:
        """The terms of a target that admits the initiator. Raises LoginError."""
        _refuse_other_forms(initiator_name)
        targets = self._service.targets
        target = targets.get(target_name)
        if target is None:
            if target_name == REPLACED:
                self._service.on_news()
            raise LoginError(LoginStatus.NOT_FOUND, "there is no such target")
        address = self._peer.address
        if targets.rule_for(target_name, initiator_name, address) is None:
            raise LoginError(
                LoginStatus.AUTHORIZATION_FAILURE, "the target does not admit this initiator"
            )
        if not target.enabled:  # initiators keep retrying after this status
            raise LoginError(LoginStatus.SERVICE_UNAVAILABLE, "the target is disabled")
        return LoginOptions(
            name=iscsi_names.normalise(target_name),
            limits=engine_limits(target),
            portal_group_tag=self._peer.portal.group_tag,
            alias=target.alias,
            queue_depth=target.limits.queue_depth,
            credentials=credentials(
                targets.authentication(target_name, initiator_name, address) or target
            ),
            held=self._service.find_target is not None,
        )

    def send_targets(
        self, initiator_name: str, target_name: str | None
    ) -> list[tuple[str, list[str]]]:
        """The targets that admit the initiator, with their addresses (RFC 7143 appendix C)."""
        visible = self._service.targets.visible_targets(initiator_name, self._peer.address)
        addresses = [f"{endpoint},{tag}" for endpoint, tag in self._addresses()]
        if not visible:
            self._report_empty(initiator_name)
        elif target_name is None:
            self._report_found(initiator_name, len(visible), addresses)
        return [(name, addresses) for name in visible if target_name in (None, name)]

    def _report_empty(self, initiator_name: str) -> None:
        """Initiators do not log in after an empty answer, so nothing else would tell why."""
        reason = "no target admits this initiator"
        log_event(
            _log,
            logging.WARNING,
            "discovery_empty",
            initiator=initiator_name,
            peer=self._peer,
            reason=reason,
            hint=ADMIT_HINT,
        )
        self._service.refusals.add(initiator_name, self._peer.address, NO_TARGET, reason)

    def _report_found(self, initiator_name: str, targets: int, addresses: Sequence[str]) -> None:
        """If no login follows, the initiator may not reach these addresses."""
        is_hidden = in_container() and not (
            self._service.config.server.advertise or self._local_address().is_loopback
        )
        log_event(
            _log,
            logging.INFO,
            "discovery",
            initiator=initiator_name,
            peer=self._peer,
            targets=targets,
            addresses=" ".join(addresses),
            hint=_ADVERTISE_HINT if is_hidden else None,
        )

    def _addresses(self) -> Iterator[tuple[Endpoint, int]]:
        """The addresses at which this peer can reach the server, with their portal group tags."""
        if self._is_advertised_to():
            yield from self._advertised()
            return
        twins = dict(self._service.twins)
        for portal in self._service.portals:
            endpoint, twin = self._reachable(portal), twins.pop(portal.group_tag, None)
            if endpoint is not None:
                yield endpoint, portal.group_tag
                if twin is not None:
                    yield twin, portal.group_tag
        for tag, twin in twins.items():  # whose own portal has no address now
            yield twin, tag

    def _is_advertised_to(self) -> bool:
        """Whether the peer gets the advertised addresses.

        Programs on this host need none (see `config.advertising`).
        """
        return bool(self._service.config.server.advertise) and (
            not self._local_address().is_loopback
            or all_on_loopback(portal.endpoint for portal in self._service.portals)
        )

    def _advertised(self) -> Iterator[tuple[Endpoint, int]]:
        """The advertised addresses, of the peer's own IP version if there are any.

        Some are portals themselves, and only hosts that reach them now may hear of them. For the
        others, the server does not know to which portal a NAT forwards them. It assumes the portal
        with the same port, or else the portal that this peer has reached.
        """
        server, reached = self._service.config.server, self._peer.portal
        portals = *self._service.portals, reached
        tags = {portal.endpoint: portal.group_tag for portal in portals}
        by_port = {portal.endpoint.port: portal.group_tag for portal in portals}
        version = self._local_address().version
        same = [
            one for one in server.advertise if ipaddress.ip_address(one.host).version == version
        ]
        for endpoint in same or server.advertise:
            if endpoint in tags or endpoint not in server.portals:
                yield endpoint, tags.get(endpoint, by_port.get(endpoint.port, reached.group_tag))

    def _local_address(self) -> Address:
        """The address of this host that the peer has reached."""
        local = parse_address(self._peer.local_address)
        assert local is not None
        return local

    def _reachable(self, portal: Portal) -> Endpoint | None:
        """The address at which this peer can reach the portal. None: it cannot.

        For a wildcard this is the address that the peer has connected to. Loopback addresses are
        only for peers on this host, and link-local ones (IPv6) only for peers on the same link. The
        interface behind `%` is one of this host, and means nothing to others.
        """
        host, _, interface = portal.endpoint.host.partition("%")
        local_host, _, local_interface = self._peer.local_address.partition("%")
        address, local = ipaddress.ip_address(host), self._local_address()
        if address.is_unspecified:
            if address.version != local.version:
                return None
            return Endpoint(local_host, portal.endpoint.port)
        if address.is_loopback and not local.is_loopback:
            return None
        if address.version == 6 and address.is_link_local:
            is_reached = host == local_host or (interface and interface == local_interface)
            if not (is_reached and local.is_link_local):
                return None
        return Endpoint(host, portal.endpoint.port)


def _refuse_other_forms(initiator_name: str) -> None:
    """Refuse names that are not normalised (RFC 3722): they would be a second name of one host."""
    if iscsi_names.normalise(initiator_name) != initiator_name:
        raise LoginError(
            LoginStatus.INITIATOR_ERROR, "InitiatorName must be normalised (in lower case)"
        )
