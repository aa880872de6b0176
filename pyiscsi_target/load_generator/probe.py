"""Probe a disk before benchmarking it: find its LUN, and check that writing to it is safe."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ..client import ClientError, CommandFailed, Initiator, Reservations, Session, TargetUrl, cdbs
from ..scsi.sense import Asc, SenseKey
from ..scsi.task import Status
from ..util import shell
from ..util.errors import ExpectedError
from ..util.printable import one_line
from ..validate.mode_pages import ALL, DPOFUA
from ..validate.mtu import try_large_read
from ..validate.requests import is_illegal_request, mode_sense_6
from .workloads import LOADS, DiskInfo

_FIRST_BYTES = 1 << 20  # every common file system and partition table has data in this range
_SAMPLES = 64  # blocks sampled across the disk
_SERIAL_PAGE = 0x80
_DISK_TYPE = 0x00  # peripheral qualifier 0, device type 0 (SPC-5)
_DISKS_MAXIMUM = 32
_WRITE_PROTECT = 0x80  # the WP bit of the mode parameter header

_RESERVED = "the disk is reserved by another host; release it there, or use a scratch disk"
_READ_ONLY = "the disk is read-only; omit --allow-writes, or use a writable disk"
_SEE_TARGET = "see the target's status or log, or use another disk"


class NotMeasured(ExpectedError):
    """The disk cannot be benchmarked. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """A disk that can be benchmarked."""

    info: DiskInfo
    # Whether most sampled blocks are zeroes, which a target need not store.
    is_mostly_empty: bool
    supports_fua: bool
    uses_digests: bool


@contextmanager
def explaining_failures(url: TargetUrl) -> Iterator[None]:
    """Convert a failed command to NotMeasured, with its cause and the next step."""
    try:
        yield
    except CommandFailed as error:
        sense = error.result.sense
        if error.result.status == Status.RESERVATION_CONFLICT:
            why = _RESERVED
        elif sense is not None and sense.code == Asc.WRITE_PROTECTED.value:
            why = _READ_ONLY
        elif sense is not None and sense.key == SenseKey.NOT_READY:
            why = f"the disk is not ready, and its storage may be missing; {_SEE_TARGET}"
        else:
            why = f"a command has failed; {_SEE_TARGET}"
        raise NotMeasured(f"{url}: {why} ({error})") from error


async def probe(
    url: TargetUrl,
    initiator: Initiator,
    timeout_s: float,
    *,
    writes: bool,
    overwrite: Collection[str],
) -> ProbeResult:
    """Find the disk. With `writes`, also check that it is not in use.

    `overwrite` has the serial numbers of disks whose data may be destroyed. Raises NotMeasured,
    ClientError.
    """
    async with Session.connect(url.portal, url.target, initiator, timeout_s=timeout_s) as session:
        lun = await _find_lun(session, url)
        await session.ready(lun)
        capacity = await session.capacity(lun)
        size_bytes = capacity.block_size * capacity.block_count
        portal = session.connected_to
        block_size = capacity.block_size
        info = DiskInfo(portal, url.target, lun, block_size, size_bytes, size_bytes, initiator)
        if any(load.block_bytes % block_size for load in LOADS):
            raise NotMeasured(f"{url}: blocks of {block_size} bytes are not supported")
        if size_bytes < _FIRST_BYTES:
            raise NotMeasured(
                f"{url}: the disk is too small ({size_bytes} bytes); use a larger one"
            )
        # Check for an MTU mismatch now, because only the first large transfer can reveal one. A
        # later timeout has another cause.
        await try_large_read(session, lun, block_size, capacity.block_count)
        with_data = await _samples_with_data(session, info)
        flags = await _device_flags(session, lun)
        if writes:
            if flags & _WRITE_PROTECT:
                raise NotMeasured(f"{url}: {_READ_ONLY}")
            has_data = with_data > 0 or await _starts_with_data(session, info)
            await _require_unused(session, url, info, overwrite, has_data=has_data)
        uses_digests = session.parameters.header_digest or session.parameters.data_digest
        return ProbeResult(info, with_data < _SAMPLES / 2, bool(flags & DPOFUA), uses_digests)


async def _find_lun(session: Session, url: TargetUrl) -> int:
    """Return the URL's LUN, or else the first disk's. On some targets LUN 0 is a controller."""
    if url.lun is not None and await _is_disk(session, url.lun):
        return url.lun
    disks: list[int] = []
    for lun in sorted(await session.report_luns()):
        if await _is_disk(session, lun):
            disks.append(lun)
        if len(disks) == _DISKS_MAXIMUM or (disks and url.lun is None):
            break
    if not disks:
        raise NotMeasured(f"{url}: the target presents no disks to this initiator")
    if url.lun is not None:
        found = ", ".join(map(str, disks))
        raise NotMeasured(f"{url}: LUN {url.lun} is not a disk; available LUNs: {found}")
    return disks[0]


async def _is_disk(session: Session, lun: int) -> bool:
    return (await session.inquiry(lun))[0] == _DISK_TYPE


async def _starts_with_data(session: Session, info: DiskInfo) -> bool:
    step = 65536 // info.block_size
    for lba in range(0, _FIRST_BYTES // info.block_size, step):
        if any(await session.read(info.lun, lba, step)):
            return True
    return False


async def _samples_with_data(session: Session, info: DiskInfo) -> int:
    count = info.size_bytes // info.block_size
    with_data = 0
    for number in range(_SAMPLES):
        if any(await session.read(info.lun, (count - 1) * (number + 1) // _SAMPLES, 1)):
            with_data += 1
    return with_data


async def _device_flags(session: Session, lun: int) -> int:
    """Return the device-specific parameter of the mode parameter header, or 0 if there is none."""
    request = mode_sense_6(ALL)
    result = await session.execute(lun, request.cdb, read_length=request.read_length)
    return result.data[2] if result.good and len(result.data) > 2 else 0


async def _require_unused(
    session: Session, url: TargetUrl, info: DiskInfo, overwrite: Collection[str], *, has_data: bool
) -> None:
    reasons = ["contains data"] if has_data else []
    reservations = Reservations(session, info.lun)
    try:
        if (await reservations.read_keys())[1]:
            reasons.append("has registered hosts")
            # No reservation type lets an unregistered host, such as this one, write.
            if await reservations.read_reservation():
                raise NotMeasured(f"{url}: {_RESERVED}")
    except CommandFailed as error:
        if not is_illegal_request(error.result):  # persistent reservations are optional
            reasons.append(f"may have registered hosts ({error})")
    serial = await _serial(session, info.lun)
    if not reasons or serial in overwrite:
        return
    hint = (
        f"use a new scratch disk, or to overwrite this one, add --overwrite {shell.quote(serial)}"
        if serial
        else "it has no serial number to pass to --overwrite, so use an empty disk"
    )
    reason = " and ".join(reasons)
    raise NotMeasured(f"{url}: the disk {reason}, and writes would destroy its contents; {hint}")


async def _serial(session: Session, lun: int) -> str:
    try:
        page = await session.good("INQUIRY", lun, cdbs.inquiry(255, _SERIAL_PAGE), read_length=255)
    except ClientError:
        return ""
    return serial_in(page)


def serial_in(page: bytes) -> str:
    """Return the serial number in VPD page 80h, without the NUL byte that Linux's LIO appends."""
    return one_line(page[4 : 4 + page[3]].decode("ascii", "replace").strip("\0 "))
