"""The server's responses meet the conditions under which Microsoft's disk drivers use them.

Each check names the functions that send the command or interpret its response. They are in
github.com/microsoft/Windows-driver-samples:

- Disk...: storage/class/disk/src at commit 38ec2b37 (diskwmi.c at 204e874c)
- all others: class.c and utils.c in storage/class/classpnp/src at commit 1f2bc14a
"""

import asyncio
import contextlib
import struct
from dataclasses import dataclass
from typing import NamedTuple

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import cdbs
from pyiscsi_target.scsi.reservations import State
from tests.conformance.windows_disks import (
    DISK_BYTES,
    DISK_TYPES,
    each_disk_type,
    mode_pages,
)
from tests.conformance.windows_initiator import ILLEGAL_REQUEST, UNIT_ATTENTION, WindowsSession
from tests.support.servers.live import Live, config_of, serving
from tests.support.storage.images import GIB, MIB
from tests.support.system.capabilities import HOLES, needs

# The drivers' allocation lengths
VPD_BYTES = 255
MODE_BYTES = 192
LOG_BYTES = 28  # a header and two parameters

READ_CAPACITY_10 = struct.pack(">B9x", 0x25)
LOG_SENSE_PROVISIONING = struct.pack(">BxB4xHx", 0x4D, 0x0C, LOG_BYTES)  # with PC=0
CACHING, CONTROL, INFORMATIONAL_EXCEPTIONS, ALL_PAGES = 0x08, 0x0A, 0x1C, 0x3F
CHANGEABLE_VALUES = 0x40
WCE = 0x04
WRITE_PROTECTED, DPOFUA = 0x80, 0x10
LBPU, LBPRZ = 0x80, 0x04
THIN = 2
AVAILABLE_SPACE, USED_SPACE = 1, 2  # log parameter codes


class UnmapLimits(NamedTuple):
    """The fields of VPD page B0h that classpnp uses."""

    max_sectors: int
    max_descriptors: int
    slab_sectors: int  # a slab is Windows' name for the optimal unmap granularity
    alignment: int


@dataclass
class Disk:
    """A served disk, with the commands that several of the drivers' functions send."""

    live: Live
    session: WindowsSession
    sector_bytes: int

    async def vpd_page(self, page_code, length_bytes=VPD_BYTES):
        page = await self.session.run(cdbs.inquiry(length_bytes, page_code), length_bytes)
        assert page[1] == page_code
        assert int.from_bytes(page[2:4]) + 4 == len(page)
        return page

    async def mode_sense(self, page_code, page_control=0):
        cdb = struct.pack(">BxBxBx", 0x1A, page_control | page_code, MODE_BYTES)
        return await self.session.run(cdb, MODE_BYTES)

    async def mode_page(self, page_code, page_control=0):
        return mode_pages(await self.mode_sense(page_code, page_control))[page_code]

    async def capacity_bytes(self):
        """ClassReadDriveCapacity needs every byte, and sends the long form only after FFFFFFFFh."""
        data = await self.session.run(READ_CAPACITY_10, 8)
        last_lba, sector_bytes = struct.unpack(">II", data)
        if last_lba == 0xFFFF_FFFF:
            data = await self.session.run(cdbs.read_capacity_16(12), 12)
            last_lba, sector_bytes = struct.unpack(">QI", data)
        assert sector_bytes == self.sector_bytes
        return (last_lba + 1) * sector_bytes

    async def unmap_limits(self):
        """ClasspDeviceGetBlockLimitsVPDPage ignores the limits in a page of under 36 bytes."""
        page = await self.vpd_page(0xB0)
        return UnmapLimits(*struct.unpack(">4I", page[20:36]))

    async def read(self, lba, sectors=1):
        cdb = struct.pack(">BxIxHx", 0x28, lba, sectors)
        return await self.session.run(cdb, sectors * self.sector_bytes)

    async def fill(self, lba, sectors=1):
        """Write with FUA, and return the data."""
        data = b"w" * (sectors * self.sector_bytes)
        await self.session.run(struct.pack(">BBIxHx", 0x2A, cdbs.FUA, lba, sectors), data=data)
        return data

    async def unmap(self, ranges):
        """Unmap (LBA, sectors) pairs with the command that DeviceProcessDsmTrimRequest builds."""
        descriptors = b"".join(struct.pack(">QI4x", lba, sectors) for lba, sectors in ranges)
        data = struct.pack(">HH4x", len(descriptors) + 6, len(descriptors)) + descriptors
        await self.session.run(struct.pack(">B6xHx", 0x42, len(data)), data=data)


@contextlib.asynccontextmanager
async def connected(directory, disk_type=DISK_TYPES[0], **settings):
    config = config_of(directory, disks={"disk": disk_type.config(**settings)})
    async with serving(config, directory) as live:
        session = WindowsSession(await live.connect())
        await session.log_in()
        yield Disk(live, session, disk_type.sector_bytes)


# Starting a disk


async def test_write_cache_is_reported_while_reservations_are_lost(tmp_path):
    """If MODE SENSE fails, DiskStartFdo assumes that there is no write cache to flush."""
    async with connected(tmp_path) as disk:
        expected = await disk.mode_sense(CACHING)
        assert mode_pages(expected)[CACHING][2] & WCE
        await disk.live.app._units["disk"].restore_reservations(State(lost=True))
        assert (await disk.session.send(READ_CAPACITY_10, 8)).sense == (0x07, 0x44, 0x01)
        assert await disk.mode_sense(CACHING) == expected


async def check_fixed_disk_with_queueing(disk):
    """DiskInitFdo checks for removable media and queueing, and reads the capacity and the MBR."""
    inquiry = await disk.session.run(cdbs.inquiry(36), 36)
    assert not inquiry[1] & 0x80  # RMB
    assert inquiry[7] & 0x02  # CMDQUE
    assert await disk.capacity_bytes() == DISK_BYTES
    assert await disk.read(0) == bytes(disk.sector_bytes)


async def check_no_failure_prediction(disk):
    """DiskInfoExceptionComplete expects failure predictions if DEXCPT is 0 and MRIE is 2 to 6."""
    page = await disk.mode_page(INFORMATIONAL_EXCEPTIONS)
    assert len(page) == 12
    is_disabled = page[2] & 0x08
    reporting_method = page[3] & 0x0F
    assert is_disabled or not 2 <= reporting_method <= 6


async def check_supported_pages(disk):
    """ClasspGetInquiryVpdSupportInfo uses no page unless the list strictly ascends from 00h."""
    page = await disk.vpd_page(0x00)
    page_codes = list(page[4:])
    assert page_codes == sorted(set(page_codes))
    assert {0x00, 0xB0, 0xB1, 0xB2} <= set(page_codes)


async def check_thin_provisioning(disk):
    """ClasspDeviceGetLBProvisioningVPDPage needs 8 bytes.

    ClasspDeviceTrimProcess trims ranges within files only with LBPRZ.
    """
    page = await disk.vpd_page(0xB2)
    assert len(page) >= 8
    assert page[5] & LBPU
    assert page[5] & LBPRZ
    assert page[6] & 0x07 == THIN


async def check_unmap_limits(disk):
    """DeviceProcessDsmTrimRequest fails if the maximum LBA count is 0.

    ClasspDeviceGetLBAStatusWorker divides by the granularity, and ClasspDeviceTrimProcess rejects
    ranges that start below the alignment.
    """
    limits = await disk.unmap_limits()
    assert limits.max_sectors > 0
    assert limits.slab_sectors > 0
    assert limits.alignment & 0x7FFF_FFFF == 0


async def uses_odx(disk):
    """ClasspGetBlockDeviceTokenLimitsInfo needs descriptor 0000h, of 36 bytes, to come first."""
    supported = await disk.vpd_page(0x00)
    if 0x8F not in supported[4:]:
        return False
    page = await disk.vpd_page(0x8F)
    return len(page) >= 4 + 36 and struct.unpack(">HH", page[4:8]) == (0x0000, 32)


async def check_odx_is_off(disk):
    assert not await uses_odx(disk)


async def check_queue_error_management(disk):
    """ClasspZeroQERR tries to change the control page of a thin disk unless QERR is 0."""
    page = await disk.mode_page(CONTROL)
    assert page[3] & 0x06 == 0


async def check_write_cache(disk):
    """DiskGetCacheInformation reads WCE.

    ClasspWriteCacheProperty also tests a flush, DPOFUA, and whether WCE is changeable.
    """
    await disk.session.run(cdbs.synchronize_cache_10())
    current = await disk.mode_sense(CACHING)
    assert current[2] & DPOFUA
    assert mode_pages(current)[CACHING][2] & WCE
    changeable = await disk.mode_page(CACHING, CHANGEABLE_VALUES)
    assert changeable[2] & WCE


async def is_writable(disk):
    """DiskIoctlIsWritable requests all pages, and reads only the header."""
    data = await disk.mode_sense(ALL_PAGES)
    return not data[2] & WRITE_PROTECTED


async def check_writable(disk):
    assert await is_writable(disk)
    written = await disk.fill(1)
    assert await disk.read(1) == written


async def check_sector_alignment(disk):
    """ClassReadCapacity16 needs 16 bytes, which InterpretReadCapacity16Data converts."""
    data = await disk.session.run(cdbs.read_capacity_16(32), 32)
    sector_bytes, exponents, lowest_aligned = struct.unpack(">IxBH", data[8:16])
    assert sector_bytes == disk.sector_bytes
    physical_sector_bytes = sector_bytes << (exponents & 0x0F)
    assert physical_sector_bytes in (512, 4096)
    assert lowest_aligned & 0x3FFF == 0


async def check_no_seek_penalty(disk):
    """ClasspDeviceGetBlockDeviceCharacteristicsVPDPage needs a page length of exactly 3Ch.

    IncursSeekPenalty takes a rotation rate of 1 for a solid-state drive, and fails for 0.
    """
    page = await disk.vpd_page(0xB1, 64)
    assert page[3] == 0x3C
    assert int.from_bytes(page[4:6]) == 1


START_CHECKS = (
    # In the order of ClassPnpStartDevice, which calls DiskInitFdo first and DiskStartFdo last
    check_fixed_disk_with_queueing,
    check_no_failure_prediction,
    check_supported_pages,
    check_thin_provisioning,
    check_unmap_limits,
    check_odx_is_off,
    check_queue_error_management,
    check_write_cache,
    # On request of the layers above the disk driver
    check_writable,
    check_sector_alignment,
    check_no_seek_penalty,
)


@pytest.mark.slow
@each_disk_type
@needs(HOLES)
async def test_disk_starts_as_a_writable_thin_disk_with_a_write_cache(tmp_path, disk_type):
    async with connected(tmp_path, disk_type) as disk:
        for check in START_CHECKS:
            await check(disk)


@pytest.mark.slow
async def test_disk_with_odx_starts_with_odx(tmp_path):
    async with connected(tmp_path, odx=True) as disk:
        await check_supported_pages(disk)
        assert await uses_odx(disk)


@pytest.mark.slow
async def test_read_only_disk_starts_write_protected(tmp_path):
    async with connected(tmp_path):
        pass  # creates the image
    async with connected(tmp_path, read_only=True) as disk:
        assert not await is_writable(disk)


@pytest.mark.slow
async def test_disk_without_optional_features_does_not_offer_them(tmp_path):
    """ClassGetLBProvisioningResources requests its log page from every disk that lists page B2h.

    ClassInterpretSenseInfo does not retry ILLEGAL REQUEST.
    """
    async with connected(tmp_path, thin=False, write_cache=False, copy_offload=False) as disk:
        await check_supported_pages(disk)
        assert not await uses_odx(disk)
        provisioning = await disk.vpd_page(0xB2)
        assert not provisioning[5] & LBPU
        assert provisioning[6] & 0x07 != THIN
        caching = await disk.mode_page(CACHING)
        assert not caching[2] & WCE
        response = await disk.session.send(LOG_SENSE_PROVISIONING, LOG_BYTES)
        assert response.sense == (ILLEGAL_REQUEST, 0x24, 0x00)


@pytest.mark.slow(after=1)
@each_disk_type
async def test_write_cache_can_be_disabled_and_enabled(tmp_path, disk_type):
    """DiskStartFdo applies the user's choice with DiskSetCacheInformation, which copies PS to SP.

    DiskModeSelect adds a block descriptor without a block count. It reverses the bytes of the block
    length, which changes neither 512 nor 4096.
    """
    header = bytes((0, 0, 0, 8))
    descriptor = bytes(5) + disk_type.sector_bytes.to_bytes(3, "little")
    async with connected(tmp_path, disk_type) as disk:
        for wanted in (0, WCE):
            page = bytearray(await disk.mode_page(CACHING))
            save_pages = page[0] >> 7
            page[0] = CACHING
            page[2] = page[2] & ~WCE | wanted
            data = header + descriptor + page
            cdb = struct.pack(">BB2xBx", 0x15, 0x10 | save_pages, len(data))
            await disk.session.run(cdb, data=data)
            changed = await disk.mode_page(CACHING)
            assert changed[2] & WCE == wanted


# Trimming


@pytest.mark.slow
@each_disk_type
async def test_trim_at_the_reported_limits_zeroes_exactly_its_ranges(tmp_path, disk_type):
    """DeviceProcessDsmTrimRequest fills each UNMAP up to one of the two limits.

    ConvertDataSetRangeToUnmapBlockDescr does not align the ranges to the granularity.
    """
    zeroes = bytes(disk_type.sector_bytes)
    async with connected(tmp_path, disk_type, size=5 * GIB) as disk:
        limits = await disk.unmap_limits()
        sectors = 2 * limits.max_descriptors
        written = await disk.fill(0, sectors)
        kept = written[: disk.sector_bytes]
        await disk.unmap([(lba, 1) for lba in range(1, sectors, 2)])
        assert await disk.read(0, sectors) == (kept + zeroes) * limits.max_descriptors

        await disk.fill(limits.max_sectors, 2)
        await disk.unmap([(1, limits.max_sectors)])
        assert await disk.read(0, sectors) == kept + zeroes * (sectors - 1)
        assert await disk.read(limits.max_sectors, 2) == zeroes + kept


async def mapped_slabs(disk, slabs):
    """Return which of the slabs are mapped, under ClasspDeviceGetLBAStatusWorker's conditions.

    It gives up at a response without descriptors, at a gap, and after a partial slab.
    """
    slab_sectors = (await disk.unmap_limits()).slab_sectors
    length_bytes = 8 + 16 * len(slabs)
    mapped = set()
    next_slab = slabs.start
    while next_slab < slabs.stop:
        cdb = struct.pack(">BBQI2x", 0x9E, 0x12, next_slab * slab_sectors, length_bytes)
        data = await disk.session.run(cdb, length_bytes)
        assert min(int.from_bytes(data[:4]) + 4, length_bytes) == len(data)
        assert len(data) > 8
        for lba, sectors, provisioning_status in struct.iter_unpack(">QIB3x", data[8:]):
            assert lba == next_slab * slab_sectors
            assert sectors > 0
            assert sectors % slab_sectors == 0
            end_slab = next_slab + sectors // slab_sectors
            if provisioning_status == 0:
                mapped.update(range(next_slab, min(end_slab, slabs.stop)))
            next_slab = end_slab
    return mapped


@pytest.mark.slow
@each_disk_type
@needs(HOLES)
async def test_allocation_is_reported_in_whole_slabs_before_and_after_a_trim(tmp_path, disk_type):
    sectors = DISK_BYTES // disk_type.sector_bytes
    async with connected(tmp_path, disk_type) as disk:
        slab_sectors = (await disk.unmap_limits()).slab_sectors
        slabs = range(sectors // slab_sectors)
        await disk.fill(slab_sectors + 1)
        await disk.fill(sectors - 1)
        mapped = await mapped_slabs(disk, slabs)
        assert {1, slabs[-1]} <= mapped
        assert len(slabs) // 2 not in mapped
        assert await mapped_slabs(disk, range(1, 2)) == {1}

        await disk.unmap([(0, sectors)])
        assert not await mapped_slabs(disk, slabs)


async def reported_space(disk):
    """Return the bytes for each log parameter, as ClassInterpretLBProvisioningLogPage does."""
    threshold_exponent = (await disk.vpd_page(0xB2))[4]
    assert threshold_exponent <= 32
    unit_bytes = disk.sector_bytes << threshold_exponent
    page = await disk.session.run(LOG_SENSE_PROVISIONING, LOG_BYTES)
    assert int.from_bytes(page[2:4]) + 4 >= LOG_BYTES
    space_bytes = {}
    for code, length_bytes, count in struct.iter_unpack(">HxBI4x", page[4:]):
        assert length_bytes == 8
        space_bytes[code] = count * unit_bytes
    return space_bytes


@pytest.mark.slow
@each_disk_type
async def test_used_and_available_space_are_reported(tmp_path, disk_type):
    """ClassGetLBProvisioningLogPage leaves the PC field at 0, which selects threshold values.

    ClassLogThresholdEvent includes the two figures in its low-space event only if it has both.
    """
    async with connected(tmp_path, disk_type) as disk:
        await disk.fill(0)
        space_bytes = await reported_space(disk)
        assert space_bytes[AVAILABLE_SPACE] > 0
        assert MIB <= space_bytes[USED_SPACE] <= 32 * MIB  # at most one block of an image

        await disk.unmap([(0, DISK_BYTES // disk.sector_bytes)])
        space_bytes = await reported_space(disk)
        assert space_bytes[USED_SPACE] == 0


# Resizing


async def check_expansion(disk, size_bytes):
    """ClassInterpretSenseInfo recognizes a new capacity by the unit attention 2Ah/09h."""
    assert await disk.capacity_bytes() == DISK_BYTES
    state_dir = disk.live.app.running.config.server.state_dir
    await asyncio.to_thread(ask, state_dir, "resize", disk="disk", size_bytes=size_bytes)
    response = await disk.session.send_once(cdbs.read_16(0, 1), disk.sector_bytes)
    assert response.sense == (UNIT_ATTENTION, 0x2A, 0x09)
    assert await disk.capacity_bytes() == size_bytes

    last_lba = size_bytes // disk.sector_bytes - 1
    data = b"e" * disk.sector_bytes
    await disk.session.run(cdbs.write_16(last_lba, 1), data=data)
    assert await disk.session.run(cdbs.read_16(last_lba, 1), len(data)) == data


@pytest.mark.slow
@each_disk_type
async def test_expansion_is_announced_and_the_new_space_is_usable(tmp_path, disk_type):
    async with connected(tmp_path, disk_type) as disk:
        await check_expansion(disk, 2 * DISK_BYTES)


@pytest.mark.slow
async def test_expansion_beyond_32_bit_lbas_leads_to_read_capacity_16(tmp_path):
    async with connected(tmp_path) as disk:
        await check_expansion(disk, (disk.sector_bytes << 32) + MIB)
