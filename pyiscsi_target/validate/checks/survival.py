"""Checks that registrations and reservations survive lost connections."""

from .. import pr
from ..check import Area, WindowsTest
from ..cluster import Cluster
from ..gates import free_disk, second_paths, unprotected
from .reservations import expect_fenced, expect_powerless, expect_writable

area = Area(
    "Survival of connection loss",
    free_disk,
    windows=WindowsTest.FAILOVER,
    fix="the target must keep registrations by initiator name and ISID, not by connection",
)


@area.check("SPC-5 clauses 5.14.1 and 5.14.5")
async def loss(cluster: Cluster) -> str:
    """The reservation survives when its owner loses the connection.

    No other node can write until it preempts the owner.
    """
    owner, other = await cluster.owned()
    await cluster.disconnect(owner)
    await pr.expect_keys(other, owner.key)
    await pr.expect_holder(other, owner.key)
    await expect_fenced(cluster, other)
    return "registration and reservation are unchanged, and other nodes cannot write"


@area.check("SPC-5 clause 5.14.1, RFC 7143 section 4.4.3", unprotected)
async def loss_return(cluster: Cluster) -> str:
    """The owner keeps the disk after it reconnects.

    A brief network outage does not cause a node to lose its disk.
    """
    owner, other = await cluster.owned()
    await cluster.disconnect(owner)
    await owner.connect()
    await expect_writable(cluster, owner)
    await pr.expect_holder(owner, owner.key)
    await pr.reserve(owner)
    await pr.expect_keys(other, owner.key)
    return "the owner can write and reserve without registering again"


@area.check("SPC-5 clause 5.14.1", unprotected)
async def loss_registrant(cluster: Cluster) -> str:
    """Registrations survive a lost connection.

    The other nodes can resume I/O after a network outage without registering again.
    """
    owner, other = await cluster.owned()
    await pr.register(other)
    await cluster.disconnect(other)
    await pr.expect_keys(owner, owner.key, other.key)
    await other.connect()
    await expect_writable(cluster, other)
    return "the node can write without registering again"


@area.check("SPC-5 clause 5.14.1", unprotected, windows=WindowsTest.SIMULTANEOUS_FAILOVER)
async def loss_everybody(cluster: Cluster) -> str:
    """Registrations survive when all nodes lose their connections.

    A failed switch does not remove the cluster's reservations.
    """
    for nexus in cluster.members:
        await pr.register(nexus)
    owner = cluster.first
    await pr.reserve(owner)
    await cluster.disconnect(*cluster.members)
    for nexus in cluster.members:
        await nexus.connect()
    await pr.expect_keys(owner, *(member.key for member in cluster.members))
    await pr.expect_holder(cluster.members[1], owner.key)
    for nexus in cluster.members:
        await expect_writable(cluster, nexus)
    return f"{len(cluster.nodes)} registrations and the reservation are unchanged"


@area.check("SPC-5 clause 5.14.1", unprotected)
async def loss_logout(cluster: Cluster) -> str:
    """Registrations survive a logout.

    A node that logs out cleanly keeps its registration and reservation.
    """
    owner, other = await cluster.owned()
    await owner.log_out()
    await pr.expect_keys(other, owner.key)
    await pr.expect_holder(other, owner.key)
    await owner.connect()
    await expect_writable(cluster, owner)
    await pr.reserve(owner)
    return "the owner keeps the disk after logout and login"


@area.check("RFC 7143 section 6.3.5", unprotected)
async def loss_replaced(cluster: Cluster) -> str:
    """Registrations survive session reinstatement.

    A node that logs in again before the target detects the connection loss is still the same nexus.
    """
    owner, other = await cluster.owned()
    old = owner.session
    await owner.connect()
    old.drop()
    await expect_writable(cluster, owner)
    await pr.expect_holder(owner, owner.key)
    await pr.expect_keys(other, owner.key)
    return "session reinstatement keeps the registration"


@area.check("SPC-5 clause 5.14.11.2")
async def loss_release(cluster: Cluster) -> str:
    """The owner can release the reservation after it reconnects.

    The disk can be moved to another node after a brief network outage.
    """
    owner, other = await cluster.owned()
    await cluster.disconnect(owner)
    await owner.connect()
    await pr.release(owner)
    await pr.expect_holder(other, None)
    await pr.register(owner, 0)
    await pr.expect_keys(other)
    return "RELEASE and unregistering work after the reconnect"


@area.check("RFC 7143 section 4.4.3.1", second_paths, windows=WindowsTest.MPIO, fix="")
async def loss_isid(cluster: Cluster) -> str:
    """A different ISID is a different nexus.

    A session with the owner's initiator name but a different ISID can neither write nor remove the
    reservation.
    """
    owner, stranger = cluster.nodes[0].nexuses[:2]
    await pr.hold(owner)
    await cluster.disconnect(owner)
    await expect_fenced(cluster, stranger)
    await expect_powerless(stranger, owner.key)
    return "a session with another ISID does not inherit the registration"
