"""Discovery and login checks."""

from dataclasses import replace

from ...client import ClientError, ConnectionLost, DiscoveredTarget, LoginRefused, Portal, discover
from ...iscsi.constants import LoginStatus
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import all_nodes, first_node
from ..logins import ALLOW_NODES, login_advice
from ..nodes import Node
from ..outcome import Failed
from ..wording import printable

area = Area("Discovery and login")

_WILDCARDS = ("0.0.0.0", "::")
_SESSIONS = "a session for every node"
_NAMES_MAXIMUM = 500  # characters

_TEST_DISCOVERY = (
    "if discovery has a separate CHAP secret, test it from a node; for a pyiscsi-target server, you"
    " can also run `validate` on the server, with its config instead of a URL"
)
_ADVERTISE_REACHABLE = (
    "advertise only addresses that the nodes can reach; if only this machine cannot reach them, run"
    " `validate` on a node"
)
_ALLOW_EVERY_PATH = (
    "allow the nodes' addresses on every path; if only this machine's address is not allowed, run"
    " `validate` on a node"
)


@area.check("RFC 7143 appendix C", fix=ALLOW_NODES)
async def discovery(cluster: Cluster) -> str:
    """Discovery finds the target.

    Each node learns the target's name and portals with SendTargets.
    """
    url = cluster.options.url
    for node in cluster.nodes:
        try:
            found = await _discover(cluster, node)
        except (LoginRefused, ConnectionLost) as error:
            raise _discovery_failure(cluster, error) from None
        names = {target.name.lower(): target for target in found}
        cluster.target_names = tuple(sorted(names))
        wanted = names.get(url.target.lower())
        if wanted is None:
            others = printable(", ".join(cluster.target_names)) or "no target"
            raise Failed(f"{node} discovered {others}", url.target)
        cluster.portals = [url.portal, *(p for p in wanted.portals if p != url.portal)]
        cluster.usable_portals = cluster.portals
    return f"discovered by every node; portals: {', '.join(map(str, cluster.portals))}"


async def _discover(cluster: Cluster, node: Node) -> list[DiscoveredTarget]:
    """Run discovery as `node`, using the discovery credentials if the user has given any.

    Otherwise, try without CHAP first, and then with the node's credentials.
    """
    portal, initiator = cluster.options.url.portal, node.nexus.initiator
    timeout_s = cluster.options.timeout_s
    if cluster.options.discovery_credentials is not None:
        initiator = replace(initiator, credentials=cluster.options.discovery_credentials)
    elif initiator.credentials is not None:
        try:
            return await discover(portal, replace(initiator, credentials=None), timeout_s=timeout_s)
        except LoginRefused:
            pass
    return await discover(portal, initiator, timeout_s=timeout_s)


def _discovery_failure(cluster: Cluster, error: ClientError) -> Failed:
    """Return the outcome of a failed discovery. An unknown CHAP secret is only a warning."""
    credentials = cluster.options.discovery_credentials
    if credentials is None and _has_status(error, LoginStatus.AUTHENTICATION_FAILURE):
        seen = f"not tested, because the CHAP secret for discovery is unknown ({error})"
        return Failed(seen, "a discovery session", fix=_TEST_DISCOVERY, warns=True)
    return Failed(str(error), "a discovery session", fix=login_advice(error, credentials))


def _has_status(error: ClientError, status: LoginStatus) -> bool:
    return isinstance(error, LoginRefused) and error.status == status


@area.check("RFC 7143 section 6.3", windows=WindowsTest.CLUSTER_DISKS, fix=ALLOW_NODES)
async def login(cluster: Cluster) -> str:
    """All nodes can log in.

    The target accepts concurrent sessions from all nodes, so they can share the disk.
    """
    denials: list[LoginRefused] = []
    fix = ""
    for node in cluster.nodes:
        try:
            await node.nexus.connect()
        except ClientError as error:
            cluster.login_error = cluster.login_error or (
                f"{node} ({node.initiator_name}) could not log in: {error}"
            )
            fix = fix or _advice(cluster, error)
            if not isinstance(error, LoginRefused):
                break
            denials.append(error)
    if len(denials) == len(cluster.nodes):
        reasons = "; ".join(dict.fromkeys(map(str, denials)))
        cluster.refused = f"no node can log in to {cluster.options.url.target}: {reasons}; {fix}"
    if cluster.login_error:
        raise Failed(cluster.login_error, _SESSIONS, fix=fix)
    parameters = cluster.first.session.parameters
    return (
        f"{len(cluster.nodes)} concurrent sessions at {cluster.first.reached};"
        f" MaxBurstLength {parameters.max_burst_length},"
        f" ImmediateData {'Yes' if parameters.immediate_data else 'No'}"
    )


def _advice(cluster: Cluster, error: ClientError) -> str:
    """Return the advice for a node's first login, whose URL may have a wrong target name."""
    if not _has_status(error, LoginStatus.NOT_FOUND):
        return cluster.login_advice(error)
    if cluster.target_names is None or cluster.options.url.target.lower() in cluster.target_names:
        return f"check the target's name, or {ALLOW_NODES}"
    names = printable(", ".join(cluster.target_names), limit=_NAMES_MAXIMUM) or "no target"
    return f"check the target's name (the portal offers {names}), or {ALLOW_NODES}"


@area.check("RFC 7143 section 4.4.3.1", all_nodes, fix="raise the session limit of the target")
async def sessions_stay(cluster: Cluster) -> str:
    """A login does not close another node's session.

    The target distinguishes sessions by initiator name and ISID.
    """
    for node in cluster.nodes:
        await node.nexus.session.ping()
    return "every node's session responds"


@area.check("RFC 7143 section 13.9", first_node, importance=Importance.RECOMMENDED)
async def portal_group(cluster: Cluster) -> str:
    """The login response identifies the portal group.

    The initiator learns which target portal group it is connected to.
    """
    tag = cluster.first.session.declared.get("TargetPortalGroupTag")
    if tag is None:
        raise Failed("no TargetPortalGroupTag in the login response", "TargetPortalGroupTag")
    return f"TargetPortalGroupTag {printable(tag)}"


@area.check(
    "RFC 7143 section 13.8",
    first_node,
    importance=Importance.RECOMMENDED,
    windows=WindowsTest.MPIO,
    fix=_ADVERTISE_REACHABLE,
)
async def portals(cluster: Cluster) -> str:
    """A node can log in at every advertised portal.

    Every path that discovery returns is usable.
    """
    dead: dict[Portal, str] = {}
    reached: list[str] = []
    fix = ""
    for portal in cluster.portals:
        probe = cluster.probe(cluster.nodes[0], portal)
        try:
            if portal.host in _WILDCARDS:
                dead[portal] = f"{portal} is a wildcard address"
                continue
            await probe.connect()
            reached.append(probe.reached)
        except ClientError as error:
            dead[portal] = str(error)
            fix = fix or _portal_advice(cluster, portal, error)
        await probe.log_out()
    working = [portal for portal in cluster.portals if portal not in dead]
    # If every test login failed, keep node 1's portal. A session limit denies all of these logins,
    # even at the portal that node 1 is using.
    cluster.usable_portals = working or [cluster.first.portal]
    if dead:
        raise Failed("; ".join(dead.values()), "a login at every advertised portal", fix=fix)
    return f"login succeeded at {', '.join(reached)}"


def _portal_advice(cluster: Cluster, portal: Portal, error: ClientError) -> str:
    """Return the advice for an advertised portal at which node 1 could not log in."""
    if _has_status(error, LoginStatus.AUTHORIZATION_FAILURE):
        return _ALLOW_EVERY_PATH
    is_reachable = isinstance(error, LoginRefused) or portal == cluster.first.portal
    return cluster.login_advice(error) if is_reachable else _ADVERTISE_REACHABLE


@area.check(
    "RFC 7143 section 4.4.3.1",
    first_node,
    importance=Importance.RECOMMENDED,
    windows=WindowsTest.MPIO,
    fix="raise the session limit of the target",
)
async def second_session(cluster: Cluster) -> str:
    """A node can open multiple sessions.

    Multipath I/O requires this, because it opens one session per path.
    """
    first = cluster.first.session
    try:
        second = await cluster.second_path(cluster.nodes[0])
    except ClientError as error:
        seen = f"second session of node 1: {error}"
        fix = cluster.login_advice(error)
        raise Failed(seen, "multiple sessions per initiator name", fix=fix) from None
    await second.session.ping()
    if first.closed:
        raise Failed("the second session closed the first", "two concurrent sessions")
    await first.ping()
    if len(cluster.usable_portals) == 1:
        return "two sessions of node 1 at one portal"
    return f"two sessions of node 1, at {cluster.first.reached} and {second.reached}"


@area.check("RFC 7143 section 6.3.5", all_nodes, windows=WindowsTest.FAILOVER)
async def reinstatement(cluster: Cluster) -> str:
    """A new login replaces a node's old session.

    After a connection loss, a node can log in again immediately, without waiting for its old
    session to time out.
    """
    node = cluster.nodes[1]
    old = node.nexus.session
    await node.nexus.connect()
    await node.nexus.session.ping()
    try:
        await old.ping()
    except ClientError:
        return "the new session works and the old one was closed"
    finally:
        old.drop()
    raise Failed("the old session still responds", "the new login closes the old session")
