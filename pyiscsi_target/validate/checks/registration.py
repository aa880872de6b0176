"""Checks of registering and unregistering, and of the commands that list registrations."""

from ...client import CommandFailed, cdbs
from ...client.reservations import READ_KEYS
from ...scsi.reservations import ServiceAction
from .. import pr
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import all_nodes, disk, free_disk, second_paths
from ..outcome import Failed
from ..wording import describe_key, describe_keys

area = Area("Registrations")

_LIST_LENGTH = 24


_PR_MISSING = "enable SCSI-3 persistent reservations for this disk on the target"


@area.check(
    "SPC-5 clause 6.16.2",
    all_nodes,
    disk,
    windows=WindowsTest.PERSISTENT_RESERVATION,
    fix=_PR_MISSING,
)
async def read_keys(cluster: Cluster) -> str:
    """READ KEYS succeeds on every node.

    The disk supports persistent reservations.
    """
    generation, keys = await pr.read_keys(cluster.first)
    return f"{describe_keys(keys)}, PRGENERATION {generation}"


@area.check(
    "SPC-5 clause 5.14.7", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION, fix=_PR_MISSING
)
async def register(cluster: Cluster) -> str:
    """A node can register a key.

    REGISTER AND IGNORE EXISTING KEY registers a key, or replaces the node's existing key.
    """
    nexus, reader = cluster.members[:2]
    before, _ = await pr.read_keys(nexus)
    await pr.register(nexus)
    generation = await pr.expect_keys(reader, nexus.key)
    other = cluster.new_key()
    await pr.register(nexus, other)
    await pr.expect_keys(reader, other)
    return f"{describe_key(other)} replaces {describe_key(nexus.key)}, {before} -> {generation}"


@area.check("SPC-5 clause 5.14.7", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION)
async def register_all(cluster: Cluster) -> str:
    """All nodes register, and every node sees all keys.

    Each node has its own registration.
    """
    for nexus in cluster.members:
        await pr.register(nexus)
    for nexus in cluster.members:
        await pr.expect_keys(nexus, *(member.key for member in cluster.members))
    return f"{len(cluster.nodes)} keys, visible to every node"


@area.check("SPC-5 clause 5.14.7", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION)
async def register_key(cluster: Cluster) -> str:
    """REGISTER requires the currently registered key.

    A node cannot change a registration by accident.
    """
    (nexus, second), other = cluster.members[:2], cluster.new_key()
    await pr.done(nexus, "REGISTER", nexus.reservations.register(nexus.key))
    wrong = nexus.reservations.register(other, existing=other)
    await pr.refused(nexus, "REGISTER with a key that is not registered", wrong)
    await pr.expect_keys(nexus, nexus.key)
    right = nexus.reservations.register(other, existing=nexus.key)
    await pr.done(nexus, "REGISTER with the registered key", right)
    await pr.expect_keys(nexus, other)
    stolen = second.reservations.register(second.key, existing=other)
    await pr.refused(second, "REGISTER with the key of another node", stolen)
    await pr.expect_keys(nexus, other)
    return "the correct key succeeds and a wrong key conflicts"


@area.check("SPC-5 clause 5.14.11.3", free_disk, windows=WindowsTest.PERSISTENT_RESERVATION)
async def unregister(cluster: Cluster) -> str:
    """Unregistering affects only the sending node.

    Registering key 0 removes the sender's registration and keeps all others.
    """
    first, second = cluster.members[:2]
    await pr.register(first)
    await pr.register(second)
    await pr.register(first, 0)
    await pr.expect_keys(second, second.key)
    zero = second.reservations.register(0, existing=second.key)
    await pr.done(second, "REGISTER with key 0", zero)
    await pr.expect_keys(second)
    return "by REGISTER AND IGNORE EXISTING KEY and by REGISTER"


@area.check(
    "SPC-5 clause 5.14.7",
    free_disk,
    importance=Importance.RECOMMENDED,
    windows=WindowsTest.PERSISTENT_RESERVATION,
)
async def unregister_twice(cluster: Cluster) -> str:
    """Unregistering twice is harmless.

    Registering key 0 from an unregistered nexus returns GOOD. Windows starts with this command.
    """
    stranger, registrant = cluster.members[:2]
    await pr.register(registrant)
    await pr.register(stranger, 0)
    await pr.expect_keys(stranger, registrant.key)
    return "GOOD, and nothing changed"


@area.check("SPC-5 clause 6.16.2", free_disk, importance=Importance.RECOMMENDED)
async def generation(cluster: Cluster) -> str:
    """PRGENERATION counts registrations.

    A node can tell whether registrations have changed since it last read them.
    """
    before, _ = await pr.read_keys(cluster.first)
    await pr.register(cluster.first)
    registered, _ = await pr.read_keys(cluster.first)
    await pr.reserve(cluster.first)
    reserved, _ = await pr.read_keys(cluster.first)
    if registered != ((before + 1) & 0xFFFF_FFFF) or reserved != registered:
        raise Failed(
            f"PRGENERATION {before}, {registered} after REGISTER, {reserved} after RESERVE",
            "one more after REGISTER, the same after RESERVE",
        )
    return f"{before}, {registered} after REGISTER and RESERVE"


@area.check("SPC-5 clause 5.14.7", free_disk, second_paths, windows=WindowsTest.MPIO)
async def same_key_paths(cluster: Cluster) -> str:
    """The same key on two paths creates two registrations.

    Multipath I/O registers its key on every path.
    """
    paths, key = cluster.nodes[0].nexuses[:2], cluster.nodes[0].key
    for nexus in paths:
        await pr.register(nexus, key)
    await pr.expect_keys(cluster.members[1], key, key)
    await pr.register(paths[1], 0)
    await pr.expect_keys(cluster.members[1], key)
    return "the key is listed once per path"


@area.check("SPC-5 clause 6.16.2", free_disk, importance=Importance.RECOMMENDED)
async def keys_truncated(cluster: Cluster) -> str:
    """READ KEYS works with a short buffer.

    The response reports the length of the full list, so a node can retry with a larger buffer.
    """
    for nexus in cluster.members[:2]:
        await pr.register(nexus)
    command = cdbs.persistent_reserve_in(READ_KEYS, 8)
    data = await pr.done(
        cluster.first,
        "READ KEYS with 8 bytes",
        cluster.first.session.good("READ KEYS", cluster.first.lun, command, read_length=8),
    )
    if len(data) != 8 or int.from_bytes(data[4:], "big") != 16:
        raise Failed(
            f"{len(data)} bytes, ADDITIONAL LENGTH {int.from_bytes(data[4:8], 'big')}",
            "8 bytes, ADDITIONAL LENGTH 16",
        )
    return "8 bytes, ADDITIONAL LENGTH 16"


@area.check("SPC-5 clause 6.17.1", free_disk, importance=Importance.RECOMMENDED)
async def list_length(cluster: Cluster) -> str:
    """The target rejects parameter lists with an invalid length.

    A malformed request changes nothing.
    """
    nexus = cluster.first
    for length in (_LIST_LENGTH - 1, _LIST_LENGTH + 8):
        parameters = bytes(8) + nexus.key.to_bytes(8, "big")
        result = await nexus.session.execute(
            nexus.lun,
            cdbs.persistent_reserve_out(ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0, length),
            data_out=parameters.ljust(length, b"\0"),
        )
        if result.good:
            raise Failed(f"a list of {length} bytes: {result}", "PARAMETER LIST LENGTH ERROR")
        await pr.expect_keys(nexus)
    return "23-byte and 32-byte lists are rejected"


@area.check(
    "SPC-5 clause 5.14.5",
    free_disk,
    importance=Importance.RECOMMENDED,
    fix="make the target persist reservations, or always stop the cluster before the target",
)
async def aptpl(cluster: Cluster) -> str:
    """Registrations can persist through a power loss on the target.

    The target accepts APTPL=1, so it still knows the disk's owner after a restart.
    """
    nexus, key = cluster.first, cluster.first.key
    await pr.done(
        nexus,
        "REGISTER AND IGNORE EXISTING KEY with APTPL=1",
        nexus.reservations.register_and_ignore(key, aptpl=True),
    )
    await pr.expect_keys(nexus, key)
    try:
        found = await nexus.reservations.report_capabilities()
    except CommandFailed:
        return "accepted"
    if not found.persist_through_power_loss_activated:
        raise Failed("accepted, but REPORT CAPABILITIES reports PTPL_A=0", "PTPL_A=1")
    return "accepted, PTPL_A=1"


@area.check("SPC-5 clause 6.16.4", all_nodes, disk, importance=Importance.RECOMMENDED)
async def capabilities(cluster: Cluster) -> str:
    """REPORT CAPABILITIES lists reservation type 5.

    This is the type that Windows uses: Write Exclusive - Registrants Only.
    """
    found = await pr.done(
        cluster.first, "REPORT CAPABILITIES", cluster.first.reservations.report_capabilities()
    )
    if found.types is None:
        raise Failed("TMV=0: the type mask is not valid", "a type mask with type 5")
    types = ", ".join(map(str, sorted(found.types))) or "none"
    if pr.WE_RO not in found.types:
        raise Failed(f"types {types}", "type 5, Write Exclusive - Registrants Only")
    return f"types {types}; PTPL_C={found.persist_through_power_loss:d}"


@area.check("SPC-5 clause 6.16.5", free_disk, importance=Importance.RECOMMENDED)
async def full_status(cluster: Cluster) -> str:
    """READ FULL STATUS shows which node has which key.

    An administrator can find the node that a key belongs to.
    """
    for nexus in cluster.members[:2]:
        await pr.register(nexus)
    await pr.reserve(cluster.first)
    pending = cluster.first.reservations.read_full_status()
    _, found = await pr.done(cluster.first, "READ FULL STATUS", pending)
    seen = {(entry.key, entry.initiator_port, entry.is_holder) for entry in found}
    wanted = {
        (nexus.key, nexus.initiator.port_name.lower(), nexus is cluster.first)
        for nexus in cluster.members[:2]
    }
    if seen != wanted:
        raise Failed(
            "; ".join(f"{describe_key(key)} of {port}" for key, port, _ in sorted(seen, key=str)),
            "; ".join(f"{describe_key(key)} of {port}" for key, port, _ in sorted(wanted)),
        )
    return "key, initiator port and holder of each registration"
