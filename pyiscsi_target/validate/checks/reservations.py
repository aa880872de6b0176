"""Checks of RESERVE, RELEASE and CLEAR, and of other nodes' access to a reserved disk."""

from ...client import CommandFailed, ReservationType
from ...scsi.sense import Asc
from .. import pr
from ..access import CONTROLLING, harmless_write, writing, wrongly_accepted, wrongly_refused
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import free_disk, second_paths, unprotected
from ..nodes import Nexus
from ..outcome import Failed
from ..pr import WE_RO
from ..wording import describe_key

area = Area("Reservations", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION)


UNSAFE = "do not use this target for a cluster: it does not protect the disk"
_INVALID_RELEASE = Asc.INVALID_RELEASE_OF_PERSISTENT_RESERVATION.value
_OTHER_TYPES = tuple(kind for kind in ReservationType if kind is not WE_RO)


@area.check("SPC-5 clause 5.14")
async def windows_sequence(cluster: Cluster) -> str:
    """The command sequence of Windows cluster validation succeeds.

    Two nodes register, clear, reserve, read, preempt, release and unregister.
    """
    owner, other = cluster.members[:2]
    await pr.register(owner)
    await cluster.clear(owner)
    await pr.expect_keys(owner)
    await pr.register(owner)
    await pr.expect_holder(owner, None)
    await pr.reserve(owner)
    await pr.expect_holder(owner, owner.key)
    await pr.register(other)
    await pr.expect_holder(other, owner.key)
    await pr.preempt(other, owner.key)
    await pr.expect_holder(other, other.key)
    await pr.expect_keys(other, other.key)
    await pr.release(other)
    await pr.expect_holder(other, None)
    await pr.register(other, 0)
    await pr.expect_keys(owner)
    return "register, CLEAR, register, RESERVE, register, PREEMPT, RELEASE, unregister"


@area.check("SPC-5 clause 5.14.9")
async def reserve(cluster: Cluster) -> str:
    """A node reserves the disk, and every node sees the owner.

    READ RESERVATION returns nothing before RESERVE, and the owner's key after it.
    """
    owner, registrant = cluster.members[:2]
    await pr.register(registrant)
    await pr.register(owner)
    await pr.expect_holder(owner, None)
    await pr.reserve(owner)
    for nexus in cluster.members:
        await pr.expect_holder(nexus, owner.key)
    return f"{describe_key(owner.key)}, type {int(WE_RO)}, visible to every node"


@area.check("SPC-5 clause 5.14.9")
async def reserve_again(cluster: Cluster) -> str:
    """The owner can repeat its RESERVE.

    The command is idempotent, so a node can retry it after a lost response. It cannot change the
    reservation type.
    """
    owner, other = await cluster.owned()
    await pr.reserve(owner)
    await pr.expect_holder(other, owner.key)
    another = owner.reservations.reserve(owner.key, ReservationType.WRITE_EXCLUSIVE)
    await pr.refused(owner, "RESERVE with another type", another)
    await pr.expect_holder(other, owner.key)
    return "GOOD for the same type, RESERVATION CONFLICT for another"


@area.check("SPC-5 clause 5.14.7")
async def owner_changes_key(cluster: Cluster) -> str:
    """The owner can change its key.

    It remains the owner, and the reservation has the new key.
    """
    owner, other = await cluster.owned()
    key, ignoring = cluster.new_key(), cluster.new_key()
    await pr.done(owner, "REGISTER", owner.reservations.register(key, existing=owner.key))
    await pr.expect_holder(other, key)
    await pr.register(owner, ignoring)
    await pr.expect_holder(other, ignoring)
    await pr.expect_keys(other, ignoring)
    return "by REGISTER and by REGISTER AND IGNORE EXISTING KEY"


@area.check("SPC-5 clause 5.14.9")
async def one_owner(cluster: Cluster) -> str:
    """The disk has only one owner.

    No other node can reserve a disk that is reserved.
    """
    owner, other = await cluster.owned()
    outsider = other.reservations.reserve(other.key, WE_RO)
    await pr.refused(other, "RESERVE, unregistered", outsider)
    await pr.register(other)
    rival = other.reservations.reserve(other.key, WE_RO)
    await pr.refused(other, "RESERVE of a reserved disk", rival)
    await pr.expect_holder(other, owner.key)
    return "RESERVATION CONFLICT for registered and for unregistered nodes"


@area.check("SPC-5 clause 5.14.1")
async def wrong_key(cluster: Cluster) -> str:
    """A wrong key changes nothing.

    RESERVE, RELEASE, CLEAR and PREEMPT conflict if the key is not registered for the nexus.
    """
    owner, other = await cluster.owned()
    reservations, wrong = owner.reservations, other.key
    what = "with a wrong key"
    await pr.refused(owner, f"RESERVE {what}", reservations.reserve(wrong, WE_RO))
    await pr.refused(owner, f"RELEASE {what}", reservations.release(wrong, WE_RO))
    await pr.refused(owner, f"CLEAR {what}", reservations.clear(wrong))
    preempt = reservations.preempt(wrong, owner.key, WE_RO)
    await pr.refused(owner, f"PREEMPT {what}", preempt)
    await pr.expect_keys(owner, owner.key)
    await pr.expect_holder(owner, owner.key)
    return "RESERVE, RELEASE, CLEAR and PREEMPT conflict"


@area.check("SPC-5 clause 5.14.1")
async def outsiders_refused(cluster: Cluster) -> str:
    """Unregistered nodes cannot remove the reservation.

    Only registered nexuses can release, clear and preempt.
    """
    owner, other = await cluster.owned()
    await expect_powerless(other, owner.key)
    return "RELEASE, CLEAR and PREEMPT conflict, even with the owner's key"


async def expect_powerless(nexus: Nexus, key: int) -> None:
    """Check that an unregistered nexus cannot remove the reservation of `key`. Raises Failed."""
    reservations, what = nexus.reservations, "with the owner's key, unregistered"
    await pr.refused(nexus, f"RELEASE {what}", reservations.release(key, WE_RO))
    await pr.refused(nexus, f"CLEAR {what}", reservations.clear(key))
    await pr.refused(nexus, f"PREEMPT {what}", reservations.preempt(key, key, WE_RO))
    await pr.expect_holder(nexus, key)


@area.check("SPC-5 tables 71 and 72, SBC-4 table 15")
async def outsiders_read(cluster: Cluster) -> str:
    """Unregistered nodes can read.

    A node can detect its disks while another node owns them.
    """
    _, other = await cluster.owned()
    if wrong := await wrongly_refused(cluster, other):
        raise Failed(f"unregistered: {'; '.join(wrong)}", "GOOD")
    return "READ, INQUIRY, REPORT LUNS, READ CAPACITY, TEST UNIT READY, PERSISTENT RESERVE IN"


@area.check("SPC-5 tables 71 and 72, SBC-4 table 15", fix=UNSAFE)
async def outsiders_write(cluster: Cluster) -> str:
    """Unregistered nodes cannot write.

    A node that is not a member of the cluster cannot damage the disk.
    """
    _, other = await cluster.owned()
    if wrong := await wrongly_accepted(other, writing(cluster)):
        raise Failed(f"unregistered: {'; '.join(wrong)}", "RESERVATION CONFLICT")
    return f"{harmless_write(cluster).name} fails with RESERVATION CONFLICT"


@area.check("SPC-5 tables 71 and 72, SBC-4 table 15", importance=Importance.RECOMMENDED, windows="")
async def outsiders_control(cluster: Cluster) -> str:
    """Unregistered nodes cannot control the disk.

    They can neither flush its cache nor change its mode pages. Neither command puts data at risk.
    """
    _, other = await cluster.owned()
    if wrong := await wrongly_accepted(other, CONTROLLING):
        raise Failed(f"unregistered: {'; '.join(wrong)}", "RESERVATION CONFLICT")
    return "SYNCHRONIZE CACHE and MODE SELECT fail with RESERVATION CONFLICT"


@area.check("SPC-5 clause 5.14.10", unprotected)
async def registrants_write(cluster: Cluster) -> str:
    """All registered nodes can write.

    Cluster Shared Volumes require this: type 5 grants write access to every registrant, not only to
    the owner.
    """
    owner, other = await cluster.owned()
    await pr.register(other)
    for nexus in (owner, other):
        await expect_writable(cluster, nexus)
    return "the owner and another registrant can write"


async def expect_writable(cluster: Cluster, nexus: Nexus) -> None:
    """Check that the nexus can write. Raises Failed."""
    await nexus.good(harmless_write(cluster))


async def expect_fenced(cluster: Cluster, nexus: Nexus) -> None:
    """Check that the nexus cannot write. Raises Failed."""
    if wrong := await wrongly_accepted(nexus, writing(cluster)):
        raise Failed(f"{nexus}, not registered: {'; '.join(wrong)}", "RESERVATION CONFLICT")


@area.check("SPC-5 clause 5.14.7", unprotected, second_paths, windows=WindowsTest.MPIO)
async def paths_apart(cluster: Cluster) -> str:
    """Each path needs its own registration.

    A registration applies to one I_T nexus, not to the whole node.
    """
    _, other = await cluster.owned()
    await pr.register(other)
    await expect_writable(cluster, other)
    second = cluster.nodes[1].nexuses[1]
    await expect_fenced(cluster, second)
    await pr.register(second)
    await expect_writable(cluster, second)
    return "a path can write only after registering"


@area.check("SPC-5 clause 5.14.11.2")
async def release(cluster: Cluster) -> str:
    """RELEASE removes the reservation and keeps the registrations.

    The owner can hand the disk over to another node.
    """
    owner, registrant = cluster.members[:2]
    await pr.register(registrant)
    await pr.hold(owner)
    await pr.release(owner)
    await pr.expect_holder(owner, None)
    await pr.expect_keys(owner, owner.key, registrant.key)
    return "no reservation, all registrations kept"


@area.check("SPC-5 clause 5.14.11.2", importance=Importance.RECOMMENDED, windows="")
async def release_attention(cluster: Cluster) -> str:
    """RELEASE notifies the other registrants.

    Only the other registrants receive unit attention 2Ah/04h.
    """
    owner, registrant, *outsiders = cluster.members
    await pr.register(registrant)
    await pr.hold(owner)
    await pr.release(owner)
    await pr.expect_attentions(registrant, pr.RESERVATION_RELEASED)
    for nexus in (owner, *outsiders):
        await pr.expect_attentions(nexus)
    return "2Ah/04h to the registrant, nothing to the owner"


@area.check("SPC-5 clause 5.14.11.2")
async def release_others(cluster: Cluster) -> str:
    """Only the owner can release the reservation.

    RELEASE from another registrant returns GOOD and changes nothing.
    """
    owner, registrant = await cluster.owned()
    await pr.register(registrant)
    await pr.release(registrant)
    await pr.expect_holder(owner, owner.key)
    return "GOOD, and the reservation is unchanged"


@area.check("SPC-5 clause 5.14.11.2", windows="")
async def release_type(cluster: Cluster) -> str:
    """RELEASE with the wrong type releases nothing.

    The error tells the owner that the reservation has a different type than it assumed.
    """
    owner, other = await cluster.owned()
    seen = "GOOD"
    try:
        await owner.reservations.release(owner.key, ReservationType.WRITE_EXCLUSIVE)
    except CommandFailed as error:
        seen = str(error.result)
        sense = error.result.sense
        right = sense is not None and sense.code == _INVALID_RELEASE
    else:
        right = False
    await pr.expect_holder(other, owner.key)
    if not right:
        raise Failed(f"RELEASE with type 1: {seen}", "ILLEGAL REQUEST, 26h/04h", warns=True)
    return seen


@area.check("SPC-5 clause 5.14.11.3")
async def owner_unregisters(cluster: Cluster) -> str:
    """The reservation is released when its owner unregisters.

    No orphaned reservation is left behind.
    """
    owner, registrant = cluster.members[:2]
    await pr.register(registrant)
    await pr.hold(owner)
    await pr.register(owner, 0)
    await pr.expect_holder(registrant, None)
    await pr.expect_keys(registrant, registrant.key)
    return "no reservation, the other registration kept"


@area.check("SPC-5 clause 5.14.11.3", importance=Importance.RECOMMENDED, windows="")
async def owner_unregisters_attention(cluster: Cluster) -> str:
    """The other registrants are notified when the owner unregisters.

    They receive unit attention 2Ah/04h.
    """
    owner, registrant = cluster.members[:2]
    await pr.register(registrant)
    await pr.hold(owner)
    await pr.register(owner, 0)
    await pr.expect_attentions(registrant, pr.RESERVATION_RELEASED)
    await pr.expect_attentions(owner)
    return "2Ah/04h to the registrant, nothing to the owner"


@area.check("SPC-5 clause 5.14.11.6")
async def clear(cluster: Cluster) -> str:
    """CLEAR removes all registrations and the reservation.

    Any registrant can reset the disk's reservation state.
    """
    owner, registrant = await cluster.owned()
    await pr.register(registrant)
    await cluster.clear(registrant)
    await pr.expect_keys(owner)
    await pr.expect_holder(owner, None)
    return "no registration and no reservation"


@area.check("SPC-5 clause 5.14.11.6", importance=Importance.RECOMMENDED, windows="")
async def clear_attention(cluster: Cluster) -> str:
    """CLEAR notifies the other registrants.

    They receive unit attention 2Ah/03h. The node that sent CLEAR does not.
    """
    owner, registrant = await cluster.owned()
    await pr.register(registrant)
    await cluster.clear(registrant)
    await pr.expect_attentions(owner, pr.RESERVATION_PREEMPTED)
    await pr.expect_attentions(registrant)
    return "2Ah/03h to the other registrant, nothing to the node that sent CLEAR"


@area.check("SPC-5 clause 6.16.3.4", importance=Importance.INFORMATIONAL, windows="")
async def other_types(cluster: Cluster) -> str:
    """The other five reservation types work.

    Cluster software other than Windows may require these types.
    """
    nexus, key = cluster.first, cluster.first.key
    await pr.register(nexus)
    missing = []
    for kind in _OTHER_TYPES:
        try:
            await nexus.reservations.reserve(key, kind)
            found = await pr.read_reservation(nexus)
            await nexus.reservations.release(key, kind)
        except CommandFailed as error:
            missing.append(f"type {int(kind)}: {error.result}")
            continue
        if found is None or found.type != kind:
            missing.append(f"type {int(kind)}: READ RESERVATION reports a different type")
    if missing:
        raise Failed("; ".join(missing), "all six types")
    return "types 1, 3, 6, 7 and 8"
