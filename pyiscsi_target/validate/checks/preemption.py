"""Checks of PREEMPT, which a node uses to take over the disk from another node."""

from .. import pr
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import free_disk, second_paths, third_nexus, unprotected
from ..nodes import Nexus
from ..pr import WE_RO
from .reservations import UNSAFE, expect_fenced, expect_writable

area = Area("Preemption", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION)

_NO_TYPE = 0  # not a valid type in SPC-5 clause 6.16.3.4


async def _owner_and_challenger(cluster: Cluster) -> tuple[Nexus, Nexus]:
    """Make node 2 the owner, and register node 1 as the challenger."""
    challenger, owner = cluster.members[:2]
    await pr.hold(owner)
    await pr.register(challenger)
    return owner, challenger


@area.check("SPC-5 clause 5.14.11.4")
async def preempt(cluster: Cluster) -> str:
    """PREEMPT transfers ownership of the disk.

    The reservation moves to the new owner atomically, and the old owner's registration is removed.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    await pr.preempt(challenger, owner.key)
    for nexus in (challenger, owner):
        await pr.expect_holder(nexus, challenger.key)
        await pr.expect_keys(nexus, challenger.key)
    return "the challenger holds the reservation and the old owner is unregistered"


@area.check("SPC-5 clause 5.14.11.4", unprotected, third_nexus)
async def preempt_bystanders(cluster: Cluster) -> str:
    """PREEMPT does not affect other nodes.

    After a failover, healthy nodes remain registered and can still write.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    bystander = cluster.bystander()
    await pr.register(bystander)
    await pr.preempt(challenger, owner.key)
    await pr.expect_keys(bystander, challenger.key, bystander.key)
    await expect_writable(cluster, bystander)
    return f"{bystander} is still registered and can write"


@area.check("SPC-5 clause 5.14.11.4", third_nexus)
async def preempt_attention(cluster: Cluster) -> str:
    """PREEMPT notifies only the preempted node.

    The preempted node receives unit attention 2Ah/05h.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    bystander = cluster.bystander()
    await pr.register(bystander)
    await pr.preempt(challenger, owner.key)
    await pr.expect_attentions(owner, pr.REGISTRATION_PREEMPTED)
    await pr.expect_attentions(challenger)
    await pr.expect_attentions(bystander)
    return "2Ah/05h to the preempted node, nothing to the others"


@area.check("SPC-5 clause 5.14.11.4", unprotected, windows=WindowsTest.FAILOVER, fix=UNSAFE)
async def preempt_fences(cluster: Cluster) -> str:
    """A preempted node cannot write.

    Two nodes never own the disk at the same time, which would corrupt its data.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    await expect_writable(cluster, owner)
    await pr.preempt(challenger, owner.key)
    await expect_fenced(cluster, owner)
    again = owner.reservations.reserve(owner.key, WE_RO)
    await pr.refused(owner, "RESERVE by the preempted node", again)
    await expect_writable(cluster, challenger)
    return "writes from the preempted node fail with RESERVATION CONFLICT"


@area.check("SPC-5 clause 5.14.7", unprotected, windows=WindowsTest.FAILOVER)
async def preempt_return(cluster: Cluster) -> str:
    """A preempted node can rejoin.

    It can register and write again, and the new owner keeps the reservation.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    await pr.preempt(challenger, owner.key)
    await pr.register(owner)
    await expect_writable(cluster, owner)
    await pr.expect_holder(owner, challenger.key)
    return "the node can write after registering again"


@area.check("SPC-5 clause 5.14.11.4", windows=WindowsTest.ARBITRATION)
async def preempt_registrant(cluster: Cluster) -> str:
    """The owner can preempt another registrant.

    This is how a live owner defends its disk: it removes the challenger's registration.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    await pr.preempt(owner, challenger.key)
    await pr.expect_keys(owner, owner.key)
    await pr.expect_holder(challenger, owner.key)
    await expect_fenced(cluster, challenger)
    late = challenger.reservations.preempt(challenger.key, owner.key, WE_RO)
    await pr.refused(challenger, "PREEMPT by the preempted node", late)
    return "the registration was removed and the reservation is unchanged"


@area.check("SPC-5 clause 5.14.11.4", importance=Importance.RECOMMENDED, windows="")
async def preempt_registrant_type(cluster: Cluster) -> str:
    """PREEMPT ignores the type if the victim does not hold the reservation.

    The type applies only to a new reservation. In this case the owner keeps its existing one.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    pending = owner.reservations.preempt(owner.key, challenger.key, _NO_TYPE)
    await pr.done(owner, f"PREEMPT of a registrant with type {_NO_TYPE}", pending)
    await pr.expect_keys(owner, owner.key)
    await pr.expect_holder(challenger, owner.key)
    return f"GOOD with type {_NO_TYPE}, and the reservation is unchanged"


@area.check("SPC-5 clause 5.14.11.4", windows=WindowsTest.MULTIPLE_ARBITRATION)
async def preempt_unknown(cluster: Cluster) -> str:
    """PREEMPT of an unregistered key fails with a conflict.

    If two nodes preempt the same key, the second one learns that it has lost.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    pending = challenger.reservations.preempt(challenger.key, cluster.new_key(), WE_RO)
    await pr.refused(challenger, "PREEMPT of an unregistered key", pending)
    await pr.expect_holder(owner, owner.key)
    await pr.expect_keys(owner, owner.key, challenger.key)
    return "RESERVATION CONFLICT, and nothing changed"


async def _preempt_all_paths(cluster: Cluster) -> list[Nexus]:
    """Register node 2 as the owner on two paths, preempt it from node 1, and return its paths."""
    paths = cluster.nodes[1].nexuses[:2]
    for nexus in paths:
        await pr.register(nexus)
    await pr.reserve(paths[0])
    await pr.register(cluster.first)
    await pr.preempt(cluster.first, paths[0].key)
    return paths


@area.check("SPC-5 clause 5.14.11.4", second_paths, windows=WindowsTest.MPIO)
async def preempt_paths(cluster: Cluster) -> str:
    """PREEMPT removes every path of a node.

    The paths share one key, so one command fences all of them.
    """
    paths = await _preempt_all_paths(cluster)
    await pr.expect_keys(cluster.first, cluster.first.key)
    for nexus in paths:
        await expect_fenced(cluster, nexus)
    return "both of the node's registrations were removed"


@area.check("SPC-5 clause 5.14.11.4", second_paths, windows=WindowsTest.MPIO)
async def preempt_paths_attention(cluster: Cluster) -> str:
    """PREEMPT notifies every path of the preempted node.

    Each path receives unit attention 2Ah/05h.
    """
    paths = await _preempt_all_paths(cluster)
    for nexus in paths:
        await pr.expect_attentions(nexus, pr.REGISTRATION_PREEMPTED)
    for nexus in cluster.nodes[0].nexuses[:2]:
        await pr.expect_attentions(nexus)
    return "2Ah/05h on both paths, nothing to the challenger"


@area.check(
    "SPC-5 clause 5.14.11.5",
    importance=Importance.RECOMMENDED,
    fix="Windows does not need this command, but Pacemaker's fence_scsi does",
    windows="",
)
async def preempt_abort(cluster: Cluster) -> str:
    """PREEMPT AND ABORT works.

    Fence agents such as Pacemaker's fence_scsi can use the disk.
    """
    owner, challenger = await _owner_and_challenger(cluster)
    await pr.preempt(challenger, owner.key, abort=True)
    await pr.expect_holder(owner, challenger.key)
    await pr.expect_keys(challenger, challenger.key)
    await pr.expect_attentions(owner, pr.REGISTRATION_PREEMPTED)
    await pr.expect_attentions(challenger)
    return "the same result as PREEMPT"
