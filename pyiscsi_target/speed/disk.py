"""Look at a disk before it is measured: where it is, and whether writes would destroy something."""

import shlex
from dataclasses import dataclass

from ..client import ClientError, CommandFailed, Initiator, Reservations, Session, TargetUrl, cdbs
from ..util.errors import ExpectedError
from ..util.printable import one_line
from .load import DiskPlace

_FIRST_BYTES = 1 << 20  # every common file system and partition table has data in these
_SAMPLES = 64  # blocks all over the disk
_SERIAL_PAGE = 0x80
_DISK_TYPE = 0x00  # peripheral qualifier 0, device type 0 (SPC-5)
_DISKS_MAXIMUM = 32


class NotMeasured(ExpectedError):
    """The disk is not measured. The message says why."""


@dataclass(frozen=True, slots=True)
class Seen:
    """A disk that can be measured. `warning`: why its figures may mislead, or nothing."""

    place: DiskPlace
    warning: str = ""


async def look(
    url: TargetUrl, initiator: Initiator, timeout_s: float, *, writes: bool, overwrite: str | None
) -> Seen:
    """Find the disk. With `writes`, make sure that nobody needs its content.

    `overwrite`: the serial number of a disk whose content may be lost. Raises NotMeasured, and
    ClientError.
    """
    async with Session.connect(url.portal, url.target, initiator, timeout_s=timeout_s) as session:
        lun = await _find_lun(session, url)
        await session.ready(lun)
        capacity = await session.capacity(lun)
        size_bytes = capacity.block_size * capacity.block_count
        place = DiskPlace(
            session.connected_to, url.target, lun, capacity.block_size, size_bytes, initiator
        )
        if size_bytes < _FIRST_BYTES:
            raise NotMeasured(f"{url}: has only {size_bytes} bytes; measure a larger disk")
        has_data = await _has_data(session, place)
        if writes:
            await _require_unused(session, url, place, overwrite, has_data=has_data)
    if has_data:
        return Seen(place)
    warning = (
        "looks empty, so a target may answer reads without its storage; write data to it first"
    )
    return Seen(place, "" if writes else f"{url}: {warning}")


async def _find_lun(session: Session, url: TargetUrl) -> int:
    """The LUN of the URL, else that of the first disk. LUN 0 of some targets is a controller."""
    if url.lun is not None and await _is_disk(session, url.lun):
        return url.lun
    disks: list[int] = []
    for lun in sorted(await session.report_luns()):
        if await _is_disk(session, lun):
            disks.append(lun)
        if len(disks) == _DISKS_MAXIMUM or (disks and url.lun is None):
            break
    if not disks:
        raise NotMeasured(f"{url}: the target shows no disk to this initiator")
    if url.lun is not None:
        found = ", ".join(map(str, disks))
        raise NotMeasured(f"{url}: LUN {url.lun} is not a disk; the target has these: {found}")
    return disks[0]


async def _is_disk(session: Session, lun: int) -> bool:
    return (await session.inquiry(lun))[0] == _DISK_TYPE


async def _has_data(session: Session, place: DiskPlace) -> bool:
    step = 65536 // place.block_size
    for lba in range(0, _FIRST_BYTES // place.block_size, step):
        if any(await session.read(place.lun, lba, step)):
            return True
    count = place.size_bytes // place.block_size
    for number in range(_SAMPLES):
        if any(await session.read(place.lun, (count - 1) * (number + 1) // _SAMPLES, 1)):
            return True
    return False


async def _require_unused(
    session: Session, url: TargetUrl, place: DiskPlace, overwrite: str | None, *, has_data: bool
) -> None:
    reasons = ["holds data"] if has_data else []
    try:
        if (await Reservations(session, place.lun).read_keys())[1]:
            reasons.append("hosts are registered on it")
    except CommandFailed:
        pass  # the target has no persistent reservations
    serial = await _serial(session, place.lun)
    if not reasons or (overwrite is not None and overwrite == serial):
        return
    hint = (
        f"if its content may be lost, add: --overwrite {shlex.quote(serial)}"
        if serial
        else "it has no serial number, by which you could choose it; measure an empty disk"
    )
    raise NotMeasured(f"{url}: {' and '.join(reasons)}, and writes would destroy that; {hint}")


async def _serial(session: Session, lun: int) -> str:
    try:
        page = await session.good("INQUIRY", lun, cdbs.inquiry(255, _SERIAL_PAGE), read_length=255)
    except ClientError:
        return ""
    return serial_in(page)


def serial_in(page: bytes) -> str:
    """The serial number in VPD page 80h. That of the Linux kernel's target ends in a zero byte."""
    return one_line(page[4 : 4 + page[3]].decode("ascii", "replace").strip("\0 "))
