"""Checks of the commands that the Windows disk driver sends first, and of their responses."""

import asyncio
import time

from ...client import Result, Status, TimedOut
from ...client.answers import decode_luns, inquiry_length, lun_list_length
from ...scsi.commands.inquiry import PERIPHERAL_DISK
from ...scsi.sense import Asc, SenseKey
from .. import mode_pages, requests
from ..access import is_conflict
from ..check import Area, Importance, WindowsTest
from ..cluster import READ_DEPTH_MAXIMUM, Cluster
from ..gates import disk, disk_luns, first_node, no_attentions
from ..mode_pages import read_mode_data, read_mode_page
from ..mtu import LargePacketsLost, large_read, try_large_read
from ..nodes import Nexus
from ..outcome import Failed, Skipped
from ..requests import is_illegal_request
from ..vpd import (
    BLOCK_LIMITS,
    CHARACTERISTICS,
    PROVISIONING,
    SUPPORTED_PAGES,
    page_if_listed,
    read_page,
)
from ..wording import describe_bytes, field_text

area = Area("Device")

_FIRST_REPORT_LUNS_LENGTH = 16  # the allocation length that Windows uses
_LUN_MAXIMUM = 255  # the highest LUN that Windows supports
_SCAN_LENGTH = 36  # the allocation length that Linux uses
_NO_UNIT = 0x7F  # peripheral qualifier 3, device type 1Fh
_VERSION_MINIMUM = 4  # SPC-2
_ISCSI_VERSION_DESCRIPTOR = 0x0960
_BLOCK_LIMITS_MINIMUM = 0x24  # Windows ignores the UNMAP limits in a shorter page
_CHARACTERISTICS_LENGTH = 0x3C
_SQL_SERVER_SECTOR_BYTES_MAX = 4096
_BLOCK_SIZES = (512, 4096)
_RATE_MINIMUM_MBIT_S = 50
# Measure several times, because the first round includes TCP's slow start and the round trip.
_RATE_ROUNDS = 3
_READING_S = 1.0  # how long a queue of large reads should take at most
_READ_DEPTH_MINIMUM = 2
# With these codes, NOT READY describes the path. The disk may be ready on another path.
_PORT_STATES = (
    Asc.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION.value,
    Asc.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE.value,
    Asc.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE.value,
)


@area.check("SPC-5, REPORT LUNS command", first_node, windows=WindowsTest.ALL_DISKS)
async def report_luns_16(cluster: Cluster) -> str:
    """REPORT LUNS works with a 16-byte buffer.

    This is the first command that Windows sends after login. The response must be truncated to 16
    bytes and report the length of the full list.
    """
    result = await cluster.first.good(requests.report_luns(_FIRST_REPORT_LUNS_LENGTH), lun=0)
    whole = lun_list_length(result.data)
    full = await cluster.first.good(requests.report_luns(), lun=0)
    if whole != lun_list_length(full.data):
        raise Failed(
            f"LUN LIST LENGTH {whole - 8} with 16 bytes, {len(full.data) - 8} with a larger buffer",
            "the length of the full list in both",
        )
    if len(result.data) != min(whole, _FIRST_REPORT_LUNS_LENGTH):
        raise Failed(f"{len(result.data)} bytes", "16 bytes")
    return f"16 of {whole} bytes, {(whole - 8) // 8} LUNs"


@area.check("RFC 7143 section 11.4.5", first_node)
async def residual(cluster: Cluster) -> str:
    """Short responses report a residual count.

    The initiator can tell how much of its buffer was filled.
    """
    request = requests.report_luns()
    result = await cluster.first.good(request, lun=0)
    missing = request.read_length - len(result.data)
    if result.residual_bytes != -missing:
        raise Failed(
            f"{len(result.data)} of {request.read_length} bytes with {_residual(result)}",
            f"an underflow of {missing} bytes",
        )
    return f"{len(result.data)} bytes and {_residual(result)}"


def _residual(result: Result) -> str:
    if not result.residual_bytes:
        return "no residual"
    kind = "overflow" if result.residual_bytes > 0 else "underflow"
    return f"an {kind} of {abs(result.residual_bytes)} bytes"


@area.check("SPC-5, INQUIRY command", first_node)
async def lun_0(cluster: Cluster) -> str:
    """LUN 0 exists and responds to INQUIRY.

    Initiators can scan the target. A LUN 0 that responds but is not listed is only a warning,
    because iPXE needs one by default but Linux does not. Windows is untested without one.
    """
    data = (await cluster.first.good(requests.inquiry(), lun=0)).data
    inquiry_length(data)
    if 0 not in decode_luns((await cluster.first.good(requests.report_luns(), lun=0)).data):
        fix = "add a disk as LUN 0; do not renumber LUNs that are in use"
        raise Failed("the target has no LUN 0", "a LUN 0, which iPXE expects", fix=fix, warns=True)
    return f"peripheral qualifier and device type {data[0]:02X}h"


@area.check("SAM-6 clause 4.7", disk, windows=WindowsTest.ALL_DISKS)
async def luns(cluster: Cluster) -> str:
    """The LUN list is usable.

    Each disk is listed once, with a LUN that Windows supports.
    """
    listed = decode_luns((await cluster.first.good(requests.report_luns(), lun=0)).data)
    text = ", ".join(map(str, listed)) or "none"
    if unusable := [lun for lun in listed if lun > _LUN_MAXIMUM]:
        raise Failed(f"LUN {unusable[0]:X}h", "single-level LUNs up to 255", warns=True)
    if len(set(listed)) != len(listed):
        raise Failed(f"LUNs {text}", "each LUN once")
    return f"LUNs {text}; disks {', '.join(map(str, cluster.disks))}"


@area.check(
    "SPC-5, TEST UNIT READY command",
    disk,
    windows=WindowsTest.CLUSTER_DISKS,
    fix="find out on the target why the disk is unavailable; for pyiscsi-target, run `status`",
)
async def other_disks(cluster: Cluster) -> str:
    """The target's other disks are ready.

    The remaining checks test only one disk, but a cluster needs all of them. If you specified a
    LUN, another disk that is not ready is only a warning.
    """
    others = [lun for lun in await disk_luns(cluster.first) if lun != cluster.first.lun]
    if not others:
        raise Skipped("the target has only one disk")
    problems: list[str] = []
    is_any_not_ready = False
    for lun in others:
        result = await _readiness_problem(cluster.first, lun)
        if result is None:
            continue
        problems.append(f"LUN {lun}: {result}")
        if result.sense is not None and result.sense.key == SenseKey.NOT_READY:
            is_any_not_ready = True
    if problems:
        warns = cluster.options.url.lun is not None or not is_any_not_ready
        raise Failed("; ".join(problems), "GOOD for TEST UNIT READY", warns=warns)
    return f"no problem reported by LUN {', '.join(map(str, others))}"


async def _readiness_problem(nexus: Nexus, lun: int) -> Result | None:
    """Send TEST UNIT READY, and return the result if it shows a problem of the disk itself."""
    try:
        result = await nexus.send(requests.TEST_UNIT_READY, lun=lun)
    except Failed:
        if not nexus.connected:
            raise
        return None  # the LUN reported a unit attention on every retry
    if result.good or result.status == Status.RESERVATION_CONFLICT:
        return None
    if result.sense is not None and result.sense.code in _PORT_STATES:
        return None
    return result


@area.check("SPC-5, INQUIRY command", disk)
async def one_lun(cluster: Cluster) -> str:
    """A single LUN can be scanned.

    Linux adds a single disk using only INQUIRY, starting with a 36-byte request. An unmapped LUN
    must report that no device is present.
    """
    listed = decode_luns((await cluster.first.good(requests.report_luns(), lun=0)).data)
    absent = next(lun for lun in range(_LUN_MAXIMUM, -1, -1) if lun not in listed)
    scan = await cluster.connected_probe(cluster.first.portal)
    try:
        short = (await scan.good(requests.inquiry(allocation_length=_SCAN_LENGTH))).data
        if len(short) != _SCAN_LENGTH or short[0] != PERIPHERAL_DISK:
            raise Failed(f"{len(short)} bytes: {describe_bytes(short)}", "36 bytes, a disk")
        whole = (await scan.good(requests.inquiry(allocation_length=inquiry_length(short)))).data
        if whole[:_SCAN_LENGTH] != short:
            raise Failed("different data with a larger buffer", "the same data")
        nothing = await scan.send(requests.inquiry(allocation_length=_SCAN_LENGTH), lun=absent)
    finally:
        await scan.log_out()
    if nothing.good and nothing.data[:1] == bytes([PERIPHERAL_DISK]):
        raise Failed(f"LUN {absent} is a disk that REPORT LUNS does not list", "no disk")
    if nothing.data[:1] != bytes([_NO_UNIT]):
        seen = f"INQUIRY of LUN {absent}, which is not listed: {nothing}"
        raise Failed(seen, "GOOD, peripheral qualifier and device type 7Fh", warns=True)
    return f"{len(whole)} bytes from LUN {cluster.first.lun}, no disk at LUN {absent}"


@area.check("SPC-5, Standard INQUIRY data", disk, windows=WindowsTest.CLUSTER_DISKS)
async def inquiry(cluster: Cluster) -> str:
    """INQUIRY reports a disk that conforms to SPC-2 or later.

    Otherwise Windows does not use vital product data or persistent reservations.
    """
    data = (await cluster.first.good(requests.inquiry())).data
    length = inquiry_length(data)
    if len(data) != min(length, 255):
        raise Failed(
            f"{len(data)} bytes, but ADDITIONAL LENGTH implies {length}", "the complete data"
        )
    if data[0] != PERIPHERAL_DISK:
        raise Failed(f"peripheral byte {data[0]:02X}h", "00h: a disk")
    if data[2] < _VERSION_MINIMUM:
        raise Failed(f"VERSION {data[2]}", f"VERSION {_VERSION_MINIMUM} or higher: SPC-2")
    if (data[3] & 0x0F) != 2:
        raise Failed(f"RESPONSE DATA FORMAT {data[3] & 0x0F}", "2")
    vendor, product, revision = map(field_text, (data[8:16], data[16:32], data[32:36]))
    return f"{vendor} {product}, revision {revision}, VERSION {data[2]}"


@area.check("SPC-5, Standard INQUIRY data", disk, importance=Importance.RECOMMENDED)
async def queueing(cluster: Cluster) -> str:
    """INQUIRY reports command queuing and iSCSI.

    CMDQUE is set, and the version descriptors include iSCSI.
    """
    data = (await cluster.first.good(requests.inquiry())).data
    inquiry_length(data)
    if not data[7] & 0x02:
        raise Failed("CMDQUE=0", "CMDQUE=1")
    found = [int.from_bytes(data[at : at + 2], "big") for at in range(58, min(len(data), 74), 2)]
    if _ISCSI_VERSION_DESCRIPTOR not in found:
        raise Failed("no version descriptor 0960h", "iSCSI (0960h) among the version descriptors")
    return "CMDQUE=1, version descriptor 0960h"


@area.check("SBC-4, READ CAPACITY commands", no_attentions, windows=WindowsTest.CLUSTER_DISKS)
async def capacity(cluster: Cluster) -> str:
    """All nodes see the same capacity.

    Both READ CAPACITY commands report the same size to every node. Physical sectors above 4 KiB
    cause a warning, because SQL Server rejects them.
    """
    short = (await cluster.first.good(requests.READ_CAPACITY_10)).data
    if len(short) != 8:
        raise Failed(f"READ CAPACITY(10): {len(short)} bytes", "8 bytes")
    long = await cluster.first.capacity()
    last, size = int.from_bytes(short[:4], "big"), int.from_bytes(short[4:], "big")
    if (last, size) != (min(long.block_count - 1, 0xFFFF_FFFF), long.block_size):
        raise Failed(
            f"READ CAPACITY(10): last block {last} of {size} bytes, READ CAPACITY(16):"
            f" {long.block_count - 1} of {long.block_size}",
            "the same in both",
        )
    for nexus in cluster.members[1:]:
        other = await nexus.capacity()
        if other != long:
            raise Failed(f"{nexus} sees {other.block_count} blocks", f"{long.block_count}")
    if long.block_size not in _BLOCK_SIZES:
        raise Failed(f"blocks of {long.block_size} bytes", "512 or 4096", warns=True)
    physical_bytes = long.block_size << long.physical_exponent
    if physical_bytes > _SQL_SERVER_SECTOR_BYTES_MAX:
        expected = f"at most {_SQL_SERVER_SECTOR_BYTES_MAX}, because SQL Server rejects larger ones"
        raise Failed(f"physical sectors of {physical_bytes} bytes", expected, warns=True)
    return f"{long.block_count} blocks of {long.block_size} bytes"


@area.check("SBC-4, Caching mode page", disk)
async def mode_caching(cluster: Cluster) -> str:
    """MODE SENSE(6) returns the Caching page.

    Windows uses this page to find out whether there is a write cache to flush.
    """
    return f"WCE={await mode_pages.has_write_cache(cluster.first):d}"


@area.check("SPC-5, MODE SENSE(6) command", disk, importance=Importance.RECOMMENDED)
async def mode_all(cluster: Cluster) -> str:
    """MODE SENSE(6) returns all pages.

    The response is truncated to fit a 192-byte buffer. If the command fails, Windows falls back to
    the Caching page.
    """
    data = await read_mode_data(cluster.first, mode_pages.ALL)
    return f"{len(data)} of {data[0] + 1} bytes"


@area.check(
    "SPC-5, Informational Exceptions Control mode page", disk, importance=Importance.RECOMMENDED
)
async def mode_exceptions(cluster: Cluster) -> str:
    """MODE SENSE(6) returns the Informational Exceptions page.

    Windows uses this page to find out whether the disk supports failure prediction.
    """
    page = await read_mode_page(cluster.first, mode_pages.EXCEPTIONS)
    return f"DEXCPT={page[2] >> 3 & 1}"


@area.check("SBC-4, Mode parameter header", disk, windows=WindowsTest.CLUSTER_DISKS)
async def writable(cluster: Cluster) -> str:
    """The disk is not write-protected.

    A cluster requires a writable disk.
    """
    if await mode_pages.is_write_protected(cluster.first):
        raise Failed("WP=1: the disk is write-protected", "WP=0")
    return "WP=0"


@area.check("SBC-4, Mode parameter header", disk, importance=Importance.RECOMMENDED)
async def dpofua(cluster: Cluster) -> str:
    """The disk supports force unit access (FUA).

    Windows keeps write caching enabled and uses FUA for writes that must be durable. Without FUA,
    it disables write caching.
    """
    if not await mode_pages.supports_fua(cluster.first):
        raise Failed("DPOFUA=0: Windows disables write caching", "DPOFUA=1")
    return "DPOFUA=1"


@area.check(
    "SBC-4, Block Limits VPD page", disk, importance=Importance.RECOMMENDED, windows=WindowsTest.VPD
)
async def vpd_block_limits(cluster: Cluster) -> str:
    """Page B0h reports the block limits.

    Windows uses these limits to split transfers and UNMAP requests.
    """
    page = await _expected_page(cluster.first, BLOCK_LIMITS)
    if len(page) < _BLOCK_LIMITS_MINIMUM:
        raise Failed(
            f"PAGE LENGTH {len(page):02X}h", "24h or more; otherwise Windows ignores UNMAP limits"
        )
    return f"PAGE LENGTH {len(page):02X}h"


@area.check(
    "SBC-4, Block Device Characteristics VPD page",
    disk,
    importance=Importance.RECOMMENDED,
    windows=WindowsTest.VPD,
)
async def vpd_characteristics(cluster: Cluster) -> str:
    """Page B1h reports the block device characteristics.

    Windows uses this page to distinguish a hard disk from an SSD.
    """
    page = await _expected_page(cluster.first, CHARACTERISTICS)
    if len(page) != _CHARACTERISTICS_LENGTH:
        raise Failed(f"PAGE LENGTH {len(page):02X}h", "3Ch; Windows ignores any other length")
    rate = int.from_bytes(page[:2], "big")
    return f"PAGE LENGTH 3Ch, medium rotation rate {rate}"


@area.check(
    "SBC-4, Logical Block Provisioning VPD page",
    disk,
    importance=Importance.INFORMATIONAL,
    windows=WindowsTest.VPD,
)
async def vpd_provisioning(cluster: Cluster) -> str:
    """Page B2h reports the provisioning type.

    Windows uses this page to distinguish thin-provisioned from fully provisioned disks.
    """
    page = await _expected_page(cluster.first, PROVISIONING)
    if len(page) < 4:
        raise Failed(f"PAGE LENGTH {len(page):02X}h", "04h or more")
    return f"PAGE LENGTH {len(page):02X}h, provisioning type {page[2] & 7}"


async def _expected_page(nexus: Nexus, page: int) -> bytes:
    found = await page_if_listed(nexus, page)
    if found is None:
        raise Failed(f"page {page:02X}h is not listed", f"page {page:02X}h")
    return found


@area.check("SPC-5 clause 6.6", disk, importance=Importance.RECOMMENDED, windows=WindowsTest.VPD)
async def vpd_unlisted(cluster: Cluster) -> str:
    """The target rejects requests for unlisted VPD pages.

    An initiator cannot mistake one page for another.
    """
    listed = await read_page(cluster.first, SUPPORTED_PAGES)
    page = next((page for page in (0xDF, 0xDE, 0xDD) if page not in listed), None)
    if page is None:
        raise Skipped("every page is listed")
    request = requests.inquiry(page)
    result = await cluster.first.send(request)
    if not is_illegal_request(result):
        raise Failed(f"{request.name}: {result}", "CHECK CONDITION, ILLEGAL REQUEST")
    return f"{request.name}: {result}"


@area.check("", disk, windows=WindowsTest.LATENCY, fix="check the target's log and its disk")
async def large_reads(cluster: Cluster) -> str:
    """Large reads work.

    The network carries full-size packets. A rate below 50 Mbit/s is only a warning: reservation
    commands wait behind queued reads, so a busy owner may defend its disk too late.
    """
    await _expect_large_read(cluster)
    mbit_s = await _measure_reads(cluster) * 8 / 1e6
    seen = f"reads at {mbit_s:.1f} Mbit/s"
    if mbit_s < _RATE_MINIMUM_MBIT_S:
        fix = "the link or the disk may be the cause; a cluster needs a link of at least 100 Mbit/s"
        raise Failed(seen, f"at least {_RATE_MINIMUM_MBIT_S} Mbit/s", fix=fix, warns=True)
    return seen


async def _expect_large_read(cluster: Cluster) -> None:
    """Send one large read. If it gets no response, the checks that need such reads are skipped."""
    nexus = cluster.first
    block_size, block_count = cluster.disk.block_size, cluster.disk.block_count
    try:
        result = await try_large_read(nexus.session, nexus.lun, block_size, block_count)
    except LargePacketsLost as lost:
        cluster.read_error = "large reads get no response"
        raise Failed(lost.symptom, "a response to every read", fix=lost.remedy) from None
    except TimedOut:
        cluster.read_error = "a read got no response"
        raise
    if is_conflict(result):
        raise Skipped("another initiator has reserved the disk for exclusive access")
    if not result.good:
        raise Failed(f"{large_read(block_size, block_count).name}: {result}", "GOOD")


async def _measure_reads(cluster: Cluster) -> float:
    """Return the rate of large reads in bytes per second, and adapt `read_depth` to it."""
    request = large_read(cluster.disk.block_size, cluster.disk.block_count)
    reading_s = min(_READING_S, cluster.options.timeout_s / 4)
    cluster.read_depth = _READ_DEPTH_MINIMUM
    rate = 0.0
    for _ in range(_RATE_ROUNDS):
        reads = [cluster.first.good(request) for _ in range(cluster.read_depth)]
        started_s = time.perf_counter()
        await asyncio.gather(*reads)
        rate = max(rate, len(reads) * request.read_length / (time.perf_counter() - started_s))
        depth = int(rate * reading_s / request.read_length)
        cluster.read_depth = max(_READ_DEPTH_MINIMUM, min(depth, READ_DEPTH_MAXIMUM))
    return rate
