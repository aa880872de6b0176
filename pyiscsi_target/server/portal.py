"""Listening sockets: bind the portals and accept connections."""

import asyncio
import errno
import logging
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from types import MappingProxyType

from ..config.own_addresses import has_address, is_missing, is_tentative, is_usable, resolve
from ..config.values import Endpoint, parse_host
from ..linux.socket_owner import is_own_user
from ..log import log_event
from ..util import shell
from ..util.tasks import periodically
from .access.acl import Source, parse_address
from .identity.port_numbers import distinct_keys, renumber

BACKLOG = 1024  # the kernel drops new connections when the backlog is full
ACCEPTS_PER_WAKE_UP = 4  # each accept takes 0.5 ms, during which sessions wait
ACCEPT_RETRY_S = 1.0
REFRESH_S = 2.0  # between checks of the local addresses
TENTATIVE_POLLS, TENTATIVE_POLL_S = 50, 0.1

# With SO_REUSEADDR, Windows would let another program take the port away from the server.
_BIND_OPTION: int = getattr(socket, "SO_EXCLUSIVEADDRUSE", socket.SO_REUSEADDR)

# Linux's IP_FREEBIND and IPV6_FREEBIND, which the `socket` module lacks
_FREEBIND = {socket.AF_INET: (socket.IPPROTO_IP, 15), socket.AF_INET6: (socket.IPPROTO_IPV6, 78)}

# If a running server's state directory was deleted, commands cannot reach that server, so a port in
# use is the only sign that it is still running.
ONLY_COPY_WARNING = (
    "If this lab's files were deleted, the program on that port may have the only copy of its"
    ' disks, so first read "The state directory was lost" under Emergencies in the manual'
)

_LIST_LISTENERS = {"linux": "ss -ltnp", "win32": "netstat -ano"}.get(sys.platform, "lsof -iTCP -P")
_STOP_RIVAL = f"; stop the program that uses it (see `{_LIST_LISTENERS}`)"
_HINTS = {
    errno.EMFILE: shell.advice(
        posix="; raise the open file limit: each disk needs two (ulimit -n, LimitNOFILE=)",
        windows="",
    ),
    errno.EACCES: shell.advice(
        posix="",
        windows="; another program has the port, such as Microsoft's iSCSI Target Server, or"
        " Windows has reserved it: see `netsh interface ipv4 show excludedportrange tcp`."
        f" {ONLY_COPY_WARNING}",
    ),
    errno.EADDRINUSE: f"{_STOP_RIVAL}, which may be an earlier server for this config if the drive"
    " with its state directory was mounted after it started; or choose another port: `portals` in"
    f" the config (--portal is only for `serve IMAGE`). {ONLY_COPY_WARNING}",
}
_MISSING_HINT = "; use a local address, or 0.0.0.0 for all of them"
_LATER = "; the server will listen on it as soon as it appears"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Portal:
    """A bound portal. Each portal forms its own portal group.

    If all portals shared a group, an initiator that uses the same ISID on two portals would replace
    its own first session. For each target, a portal group is a SCSI target port.
    """

    endpoint: Endpoint
    group_tag: int


@dataclass(slots=True)
class Peer:
    """Both ends of an accepted connection, as numeric addresses."""

    address: str
    port: int
    local_address: str
    portal: Portal
    is_validator: bool = False
    """Whether the login came from the validator (see `validations`). Log events say so."""
    is_own_user: bool = False
    """Whether the client matches `me@localhost`, as of when the connection was accepted."""

    @property
    def source(self) -> Source:
        return Source(self.address, self.is_own_user)

    @property
    def local_endpoint(self) -> Endpoint:
        """The portal that the peer connected to, with a wildcard replaced by the actual address."""
        bound = self.portal.endpoint
        is_wildcard = bound.host in ("0.0.0.0", "::")
        return Endpoint(self.local_address, bound.port) if is_wildcard else bound

    def __str__(self) -> str:
        return str(Endpoint(self.address, self.port))


OnConnection = Callable[[socket.socket, Peer], None]


class PortalError(Exception):
    """Some portals cannot be opened. `refused` maps each of them to the reason."""

    def __init__(
        self, message: str, refused: Mapping[Endpoint, str] = MappingProxyType({})
    ) -> None:
        super().__init__(message)
        self.refused = refused


def overlaps(endpoint: Endpoint, other: Endpoint) -> bool:
    """Return whether listeners on these endpoints would accept some of the same connections."""
    is_same_family = (":" in endpoint.host) == (":" in other.host)
    if not endpoint.port or endpoint.port != other.port or not is_same_family:
        return False
    hosts = {parse_host(endpoint.host), parse_host(other.host)}
    return len(hosts) == 1 or not hosts.isdisjoint(("0.0.0.0", "::"))


def portal_for(portals: Iterable[Portal], endpoint: Endpoint) -> Portal | None:
    """Return the portal that a connection to `endpoint` reaches, if there is one."""
    return next((portal for portal in portals if overlaps(portal.endpoint, endpoint)), None)


def bind(
    endpoint: Endpoint,
    leaving: Iterable[socket.socket] = (),
    *,
    may_be_missing: bool = False,
    listens: bool = True,
) -> socket.socket:
    """Open a listening socket. Raises OSError.

    The socket may overlap the `leaving` sockets, which are about to be closed. With
    `may_be_missing`, on Linux, the address need not exist yet. Without `listens`, the socket is
    only bound.
    """
    family, address = resolve(endpoint.host, endpoint.port)
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, _BIND_OPTION, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if may_be_missing and sys.platform == "linux":
            listening.setsockopt(*_FREEBIND[family], 1)
        with _sharing_port([listening, *leaving]):
            listening.bind(address)
            if listens:
                listening.listen(BACKLOG)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    return listening


def is_port_conflict(error: OSError) -> bool:
    """Return whether `bind` has failed because another program has the port."""
    if sys.platform == "win32" and error.errno == errno.EACCES:  # the port is in exclusive use
        return True
    return error.errno == errno.EADDRINUSE


@contextmanager
def _sharing_port(sockets: Sequence[socket.socket]) -> Iterator[None]:
    """Let sockets overlap during the block, such as 0.0.0.0:3260 and 192.0.2.1:3260."""
    option = getattr(socket, "SO_REUSEPORT", None)
    if option is None or len(sockets) < 2:
        yield
        return
    try:
        for sock in sockets:
            sock.setsockopt(socket.SOL_SOCKET, option, 1)
        yield
    finally:  # clear the option, or other processes could share the port
        for sock in sockets:
            sock.setsockopt(socket.SOL_SOCKET, option, 0)


class Portals:
    """The server's portals: `prepare` binds new ones, and `change` starts using them.

    Local addresses can appear late or disappear for a while, which `watch` tracks.
    """

    def __init__(self, *, is_running: bool = False) -> None:
        self._is_running = is_running  # if so, a port in use is no sign of an earlier server
        self.open: list[Portal] = []  # the reachable portals in config order, updated in place
        self.missing: dict[Endpoint, str] = {}  # the unreachable portals, with the reason
        self._wanted: dict[str, Portal] = {}  # by endpoint, see `distinct_keys`
        self.listeners: dict[str, PortalListener] = {}
        self._prepared: dict[str, socket.socket] = {}
        self._accept: OnConnection = lambda accepted, _: accepted.close()
        self._closed = False

    def prepare(self, endpoints: Sequence[Endpoint]) -> dict[Endpoint, str]:
        """Bind the endpoints that are not bound yet.

        Returns the new endpoints whose address is not local, with the reasons. Raises PortalError,
        and binds nothing, if another program uses a port or if no portal would be reachable.
        """
        self._require_open()
        wanted = dict(zip(distinct_keys(endpoints), endpoints, strict=True))
        leaving = [listener.socket for key, listener in self.listeners.items() if key not in wanted]
        refused: dict[Endpoint, str] = {}
        missing: dict[Endpoint, str] = {}
        for key, endpoint in wanted.items():
            if key in self.listeners:
                continue
            try:
                self._prepared[key] = bind(endpoint, leaving, listens=bool(leaving))
            except OSError as error:
                if not is_missing(error):
                    refused[endpoint] = self._reason(endpoint, error)
                elif key not in self._wanted:
                    missing[endpoint] = self._reason(endpoint, error)
        if not refused:
            for key, bound in self._prepared.items():
                try:  # listen last, so that no initiator reaches a server that is about to exit
                    bound.listen(BACKLOG)
                except OSError as error:
                    refused[wanted[key]] = self._reason(wanted[key], error)
        is_reached = self._prepared or self.listeners.keys() & wanted.keys()
        hint = _LATER if is_reached else _MISSING_HINT
        wrong = {endpoint: f"{why}{hint}" for endpoint, why in missing.items()}
        if refused or (missing and not is_reached):
            self.discard()
            wrong |= refused
            raise PortalError(_describe_refusals(wrong), wrong)
        return {endpoint: why for endpoint, why in wrong.items() if endpoint.host != "::"}

    def planned(self, endpoints: Sequence[Endpoint]) -> list[Portal]:
        """Return the portals that a change to these endpoints would give. Changes nothing."""
        keys = distinct_keys(endpoints)
        tags = renumber(keys, {key: portal.group_tag for key, portal in self._wanted.items()})
        return [
            self._wanted.get(key) or Portal(endpoint, tags[key])
            for key, endpoint in zip(keys, endpoints, strict=True)
        ]

    def discard(self) -> None:
        """Close the sockets that `prepare` has bound."""
        while self._prepared:
            self._prepared.popitem()[1].close()

    def change(
        self, endpoints: Sequence[Endpoint], group_tags: Sequence[int], accept: OnConnection
    ) -> list[Portal]:
        """Accept connections at these endpoints from now on, and close all others.

        Returns `open`. Raises PortalError if the server is stopping.
        """
        self._require_open()
        self._is_running = True
        before, self._accept = self._wanted, accept
        self._wanted = {
            key: before.get(key) or Portal(endpoint, tag)
            for key, endpoint, tag in zip(
                distinct_keys(endpoints), endpoints, group_tags, strict=True
            )
        }
        for key in self.listeners.keys() - self._wanted.keys():
            self.listeners.pop(key).close()
        for key in self._wanted:
            if key in self._prepared:
                self._listen(key, self._prepared.pop(key))
        wanted = {portal.endpoint for portal in self._wanted.values()}
        self.missing = {
            missing_endpoint: why
            for missing_endpoint, why in self.missing.items()
            if missing_endpoint in wanted
        }
        self.refresh()
        return self.open

    async def wait_for_tentative(self, endpoints: Iterable[Endpoint]) -> None:
        """Wait while the only local addresses are tentative, as they are right after boot."""
        hosts = {endpoint.host for endpoint in endpoints}
        for _ in range(TENTATIVE_POLLS):
            if any(map(is_usable, hosts)) or not any(map(is_tentative, hosts)):
                return
            await asyncio.sleep(TENTATIVE_POLL_S)

    async def watch(self) -> None:
        """Track the local addresses until cancelled."""
        await periodically(self.refresh, REFRESH_S)

    def refresh(self) -> None:
        """Listen on addresses that have appeared, and close those that have disappeared."""
        if self._closed:
            return
        for key, portal in self._wanted.items():
            listener = self.listeners.get(key)
            if key in self._prepared or (listener is not None and listener.has_address()):
                continue
            if listener is not None:
                self.listeners.pop(key).close()
            try:
                self._listen(key, bind(portal.endpoint))
            except OSError as error:
                self._miss(portal.endpoint, self._reason(portal.endpoint, error))
        self.open[:] = [self.listeners[key].portal for key in self._wanted if key in self.listeners]

    def _listen(self, key: str, listening: socket.socket) -> None:
        endpoint, tag = self._wanted[key].endpoint, self._wanted[key].group_tag
        self.missing.pop(endpoint, None)
        portal = self._wanted[key] = Portal(bound_endpoint(endpoint, listening), tag)
        self.listeners[key] = PortalListener(portal, listening, self._accept)
        log_event(_log, logging.INFO, "listening", portal=portal.endpoint, tag=tag)

    def _reason(self, endpoint: Endpoint, error: OSError) -> str:
        if is_missing(error) and endpoint.host == "::":
            return "IPv6 is not available on this machine"
        if is_missing(error):
            return "this machine does not have the address"
        if error.errno == errno.EADDRINUSE and self._is_running:
            return f"{error.strerror}{_STOP_RIVAL}, or choose another port"
        return f"{error.strerror or error}{_HINTS.get(error.errno or 0, '')}"

    def _miss(self, endpoint: Endpoint, reason: str) -> None:
        if self.missing.get(endpoint) == reason:
            return
        self.missing[endpoint] = reason
        if endpoint.host == "::":
            log_event(_log, logging.WARNING, "no_ipv6", portal=endpoint)
        else:
            log_event(_log, logging.WARNING, "portal_missing", portal=endpoint, reason=reason)

    def close(self) -> None:
        """Permanently stop accepting connections. Idempotent."""
        self._closed = True
        self.discard()
        while self.listeners:
            self.listeners.popitem()[1].close()

    def _require_open(self) -> None:
        if self._closed:
            raise PortalError("the server is stopping")


def _describe_refusals(reasons: Mapping[Endpoint, str]) -> str:
    """Return a message that states each reason once, since IPv4 and IPv6 usually fail together."""
    portals: dict[str, list[str]] = {}
    for endpoint, why in reasons.items():
        portals.setdefault(why, []).append(f"portal {endpoint}")
    return "; ".join(f"{' and '.join(names)}: {why}" for why, names in portals.items())


def bound_endpoint(endpoint: Endpoint, listening: socket.socket) -> Endpoint:
    """Return the endpoint with the port that was actually bound, which matters for port 0."""
    return Endpoint(endpoint.host, listening.getsockname()[1])


def _may_be_local(host: str) -> bool:
    """Return whether a client's address can be the server's. A link-local one lacks its zone."""
    return host.startswith("fe80:") or has_address(host)


class PortalListener:
    """Accepts the connections of one bound portal."""

    def __init__(
        self,
        portal: Portal,
        listening: socket.socket,
        on_connection: OnConnection,
    ) -> None:
        self.portal = portal
        self.socket = listening
        self._on_connection = on_connection
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(listening, self._accept)

    def has_address(self) -> bool:
        """Return whether the address still exists, on the same interface."""
        _, port, *interface = self.socket.getsockname()
        try:
            now = resolve(self.portal.endpoint.host, port)[1][2:]
        except OSError:
            return False
        return interface == [*now] and has_address(self.portal.endpoint.host)

    def close(self) -> None:
        self._loop.remove_reader(self.socket)
        self.socket.close()

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_WAKE_UP):
            try:
                accepted, remote = self.socket.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                # After an error such as too many open files, the socket stays readable, so pause.
                log_event(_log, logging.ERROR, "accept_failed", reason=error.strerror)
                self._loop.remove_reader(self.socket)
                self._loop.call_later(ACCEPT_RETRY_S, self._retry)
                return
            try:
                peer = Peer(
                    address=str(parse_address(remote[0].partition("%")[0])),
                    port=remote[1],
                    local_address=accepted.getsockname()[0],
                    portal=self.portal,
                    is_own_user=_may_be_local(remote[0]) and is_own_user(accepted),
                )
                accepted.setblocking(False)
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._on_connection(accepted, peer)
            except OSError:  # the peer has already disconnected
                accepted.close()

    def _retry(self) -> None:
        if self.socket.fileno() >= 0:
            self._loop.add_reader(self.socket, self._accept)
