"""Identity checks: every node must see the same disk, on every path and after every reconnect.

A cluster stores the designators from VPD page 83h and uses them to find its disks.
"""

import struct
from dataclasses import dataclass
from itertools import pairwise

from ...scsi.commands.vpd import (
    ASSOCIATION_LOGICAL_UNIT,
    ASSOCIATION_TARGET_PORT,
    DESIGNATOR_RELATIVE_TARGET_PORT,
)
from ..check import Area, Importance, WindowsTest
from ..cluster import Cluster
from ..gates import all_nodes, disk, no_attentions
from ..nodes import Nexus
from ..outcome import Failed, Skipped
from ..vpd import (
    DEVICE_IDENTIFICATION,
    SERIAL_NUMBER,
    SUPPORTED_PAGES,
    WORLD_WIDE,
    Designator,
    designators,
    page_if_listed,
    read_page,
    unit_names,
)
from ..wording import describe_bytes, field_text

area = Area("Identity")

_MANDATORY = (SUPPORTED_PAGES, DEVICE_IDENTIFICATION)


@area.check("SPC-5, Supported VPD Pages", disk, windows=WindowsTest.VPD)
async def vpd_pages(cluster: Cluster) -> str:
    """The list of vital product data (VPD) pages is sorted.

    Windows stops reading the list at the first page that is out of order.
    """
    listed = await read_page(cluster.first, SUPPORTED_PAGES)
    text = " ".join(f"{page:02X}h" for page in listed)
    if not listed or listed[0] != SUPPORTED_PAGES or list(listed) != sorted(set(listed)):
        raise Failed(text or "an empty list", "00h first, then strictly ascending")
    if missing := [f"{page:02X}h" for page in _MANDATORY if page not in listed]:
        raise Failed(f"{text}: missing {', '.join(missing)}", "pages 00h and 83h")
    for page in listed:
        await read_page(cluster.first, page)
    return text


@area.check("SPC-5, Unit Serial Number VPD page", disk, windows=WindowsTest.VPD)
async def serial_number(cluster: Cluster) -> str:
    """The disk has a serial number.

    Page 80h contains printable text that administrators and tools can compare.
    """
    serial = await page_if_listed(cluster.first, SERIAL_NUMBER)
    if serial is None:
        raise Failed("page 80h is not listed", "a unit serial number")
    text = serial.rstrip(b"\0")
    if not text.strip() or not all(0x20 <= byte < 0x7F for byte in text):
        raise Failed(describe_bytes(serial), "printable ASCII, not only spaces")
    if text != serial:
        raise Failed(f"{field_text(text)} followed by a NUL byte", "printable ASCII", warns=True)
    return field_text(serial)


@area.check(
    "SPC-5 clause 7.7.6",
    disk,
    windows=WindowsTest.VPD,
    fix="configure an NAA or EUI-64 designator for the disk on the target",
)
async def world_wide_name(cluster: Cluster) -> str:
    """The disk has a World Wide Name (WWN).

    The cluster identifies the disk by its WWN. A T10 vendor ID alone is not sufficient.
    """
    found = await designators(cluster.first)
    if names := unit_names(found):
        return ", ".join(map(str, names))
    flaws = [d.flaw for d in found if d.association == ASSOCIATION_LOGICAL_UNIT]
    raise Failed(
        "; ".join(dict.fromkeys(flaws)) or "no logical unit designator",
        "an NAA, EUI-64 or SCSI name designator with the correct code set",
    )


@area.check("SPC-5 clause 7.7.6", disk, importance=Importance.RECOMMENDED, windows=WindowsTest.VPD)
async def designators_sound(cluster: Cluster) -> str:
    """The disk's designators are well formed.

    Code sets and lengths match the designator types.
    """
    found = await designators(cluster.first)
    if flaws := [d.flaw for d in found if d.type in WORLD_WIDE and d.flaw]:
        raise Failed("; ".join(flaws), "code sets and lengths as in SPC-5 clause 7.7.6")
    return f"{len(found)} designators"


@area.check("SPC-5 clause 7.7.6", disk, windows=WindowsTest.VPD, fix="give each disk a unique WWN")
async def names_unique(cluster: Cluster) -> str:
    """Every disk has a unique WWN.

    The cluster cannot mistake one disk for another.
    """
    if len(cluster.disks) < 2:
        raise Skipped("the target has only one disk")
    owners: dict[str, int] = {}
    for lun in cluster.disks:
        for name in map(str, unit_names(await designators(cluster.first, lun=lun))):
            other = owners.setdefault(name, lun)
            if other != lun:
                raise Failed(f"LUN {other} and LUN {lun} are both {name}", "a unique WWN per disk")
    return f"{len(owners)} names on {len(cluster.disks)} disks, all unique"


@dataclass(frozen=True, slots=True)
class Identity:
    """The designators and the serial number of a logical unit."""

    designators: frozenset[Designator]
    serial: bytes | None

    def __str__(self) -> str:
        serial = "no serial number" if self.serial is None else f"serial {field_text(self.serial)}"
        names = [str(d) for d in self.designators if d.type in WORLD_WIDE]
        names = names or [str(d) for d in self.designators]
        return f"{', '.join(sorted(names)) or 'no designator'}; {serial}"


async def _identity(nexus: Nexus) -> Identity:
    unit = [d for d in await designators(nexus) if d.association == ASSOCIATION_LOGICAL_UNIT]
    return Identity(frozenset(unit), await page_if_listed(nexus, SERIAL_NUMBER))


async def _expect_same(before: Identity, nexus: Nexus, when: str) -> None:
    after = await _identity(nexus)
    if after != before:
        raise Failed(f"{when}: {after}", f"as before: {before}")


@area.check("SPC-5 clause 7.7.6", no_attentions, windows=WindowsTest.CLUSTER_DISKS)
async def same_for_nodes(cluster: Cluster) -> str:
    """All nodes see the same disk.

    The designators and the serial number are the same for every node.
    """
    identity = await _identity(cluster.first)
    for nexus in cluster.members[1:]:
        await _expect_same(identity, nexus, f"{nexus} sees")
    return f"{identity}, for {len(cluster.nodes)} nodes"


@area.check("SPC-5 clause 7.7.6", no_attentions, windows=WindowsTest.MPIO)
async def same_on_paths(cluster: Cluster) -> str:
    """The disk has the same identity on every path.

    Multipath I/O can combine the paths into one disk.
    """
    if len(cluster.usable_portals) < 2:
        raise Skipped("there is only one path to the target")
    identity = await _identity(cluster.first)
    for portal in cluster.usable_portals[1:]:
        probe = await cluster.connected_probe(portal)
        try:
            await _expect_same(identity, probe, f"through {portal}")
        finally:
            await probe.log_out()
    return f"{identity}, through {len(cluster.usable_portals)} portals"


@area.check("SPC-5 clause 7.7.6", no_attentions, windows=WindowsTest.VPD)
async def same_after_reconnect(cluster: Cluster) -> str:
    """The disk keeps its identity after a reconnect.

    Neither a logout nor a lost connection changes the designators or the serial number.
    """
    nexus = cluster.members[1]
    identity = await _identity(nexus)
    await nexus.log_out()
    await nexus.connect()
    await _expect_same(identity, nexus, "after logout and login")
    nexus.drop()
    await nexus.connect()
    await _expect_same(identity, nexus, "after a lost connection")
    return f"{identity}, after a logout and a lost connection"


@area.check(
    "SPC-5 clause 7.7.6.7",
    all_nodes,
    disk,
    importance=Importance.RECOMMENDED,
    windows=WindowsTest.MPIO,
)
async def target_port(cluster: Cluster) -> str:
    """Page 83h identifies the target port.

    Multipath I/O uses the target port to distinguish paths and registrations.
    """
    ports = [
        (nexus.portal, _relative_port(await designators(nexus)))
        for nexus in cluster.nodes[0].nexuses
        if nexus.connected
    ]
    for (portal, port), (other_portal, other_port) in pairwise(ports):
        if (portal == other_portal) != (port == other_port):
            raise Failed(
                f"relative target port {port} at {portal}, {other_port} at {other_portal}",
                "one number for each portal group, the same for every initiator",
                warns=True,
            )
    return ", ".join(f"{port} at {portal}" for portal, port in ports)


def _relative_port(found: list[Designator]) -> int:
    for designator in found:
        if (designator.association, designator.type) == (
            ASSOCIATION_TARGET_PORT,
            DESIGNATOR_RELATIVE_TARGET_PORT,
        ) and len(designator.value) == 4:
            return int(struct.unpack(">xxH", designator.value)[0])
    raise Failed("page 83h reports no relative target port", "a designator of type 4")
