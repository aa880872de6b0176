"""Discovery and login checks."""

from dataclasses import replace

from ...client import ClientError, DiscoveredTarget, LoginRefused, Portal, discover
from ...iscsi.constants import LoginStatus
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import all_nodes, first_node
from ..nodes import Node
from ..outcome import Failed
from ..wording import printable

area = Area("Discovery and login")

_WILDCARDS = ("0.0.0.0", "::")
_SESSIONS = "a session for every node"
_NAMES_MAXIMUM = 500  # characters

_ALLOW_NODES = (
    "allow the nodes' initiator names on the target, or pass allowed names with --initiator-name;"
    " for CHAP, use --chap-file"
)
# Advice for a target that denies every login, by status (RFC 7143 section 11.13.5)
_ADVICE: dict[int, str] = {
    LoginStatus.AUTHENTICATION_FAILURE: (
        "use --chap-file with the name and secret that the target expects from these nodes"
    ),
    LoginStatus.TARGET_REMOVED: "the target was removed; check its name",
    LoginStatus.TOO_MANY_CONNECTIONS: "raise the session limit of the target",
    LoginStatus.TARGET_ERROR: "check the target's log and try again",
    LoginStatus.SERVICE_UNAVAILABLE: "check that the target is enabled, and try again",
    LoginStatus.OUT_OF_RESOURCES: "raise the session limit of the target, or try again later",
}


@area.check("RFC 7143 appendix C", fix=_ALLOW_NODES)
async def discovery(cluster: Cluster) -> str:
    """Discovery finds the target.

    Each node learns the target's name and portals with SendTargets.
    """
    url = cluster.options.url
    for node in cluster.nodes:
        found = await _discover(cluster, node)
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
    """Run discovery, first without CHAP: most targets use separate credentials for it, or none."""
    portal, initiator = cluster.options.url.portal, node.nexus.initiator
    timeout_s = cluster.options.timeout_s
    if initiator.credentials is not None:
        try:
            return await discover(portal, replace(initiator, credentials=None), timeout_s=timeout_s)
        except LoginRefused:
            pass
    return await discover(portal, initiator, timeout_s=timeout_s)


@area.check("RFC 7143 section 6.3", windows=WindowsTest.CLUSTER_DISKS, fix=_ALLOW_NODES)
async def login(cluster: Cluster) -> str:
    """All nodes can log in.

    The target accepts concurrent sessions from all nodes, so they can share the disk.
    """
    denials: list[LoginRefused] = []
    for node in cluster.nodes:
        try:
            await node.nexus.connect()
        except ClientError as error:
            cluster.login_error = cluster.login_error or (
                f"{node} ({node.initiator_name}) could not log in: {error}"
            )
            if not isinstance(error, LoginRefused):
                break
            denials.append(error)
    if len(denials) == len(cluster.nodes):
        reasons = "; ".join(dict.fromkeys(map(str, denials)))
        fix = _advice(cluster, denials[0].status)
        cluster.refused = f"no node can log in to {cluster.options.url.target}: {reasons}; {fix}"
        raise Failed(cluster.login_error, _SESSIONS, fix=fix)
    if cluster.login_error:
        raise Failed(cluster.login_error, _SESSIONS)
    parameters = cluster.first.session.parameters
    return (
        f"{len(cluster.nodes)} concurrent sessions at {cluster.first.reached};"
        f" MaxBurstLength {parameters.max_burst_length},"
        f" ImmediateData {'Yes' if parameters.immediate_data else 'No'}"
    )


def _advice(cluster: Cluster, status: int) -> str:
    """Return the advice for a target that denies every node's login with `status`."""
    if status != LoginStatus.NOT_FOUND:
        return _ADVICE.get(status, _ALLOW_NODES)
    if cluster.target_names is None or cluster.options.url.target.lower() in cluster.target_names:
        return f"check the target's name, or {_ALLOW_NODES}"
    names = printable(", ".join(cluster.target_names), limit=_NAMES_MAXIMUM) or "no target"
    return f"check the target's name (the portal offers {names}), or {_ALLOW_NODES}"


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
    fix="advertise only addresses that the nodes can reach",
)
async def portals(cluster: Cluster) -> str:
    """A node can log in at every advertised portal.

    Every path that discovery returns is usable.
    """
    dead: dict[Portal, str] = {}
    reached: list[str] = []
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
        await probe.log_out()
    cluster.usable_portals = [portal for portal in cluster.portals if portal not in dead]
    if dead:
        raise Failed("; ".join(dead.values()), "a login at every advertised portal")
    return f"login succeeded at {', '.join(reached)}"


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
        raise Failed(
            f"second session of node 1: {error}", "multiple sessions per initiator name"
        ) from None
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
