"""Anchored blocks over the wire: UNMAP and WRITE SAME with ANCHOR, GET LBA STATUS."""

import struct

import pytest

from pyiscsi_target.client import Portal, Session
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

BLOCK = 512
ANC_SUP = 0x02  # in byte 5 of page B2h
UNMAP_AND_ANCHOR = 0x18  # in byte 1 of WRITE SAME
MAPPED, DEALLOCATED, ANCHORED = 0, 1, 2


def unmap(lba, blocks, *, anchor):
    data = struct.pack(">HH4xQI4x", 22, 16, lba, blocks)
    return struct.pack(">BB5xHx", 0x42, anchor, len(data)), data


def write_same(lba, blocks, flags):
    return struct.pack(">BBQI2x", 0x93, flags, lba, blocks)


async def status_of(session, lun, lba):
    """Return the provisioning status of a block and the length of its extent."""
    cdb = struct.pack(">BBQI2x", 0x9E, 0x12, lba, 24)
    data = await session.good("GET LBA STATUS", lun, cdb, read_length=24)
    first, blocks, status = struct.unpack(">QIB3x", data[8:24])
    assert first == lba
    return status, blocks


async def test_blocks_are_anchored_written_and_deallocated(tmp_path):
    disks = {kind: {"path": f"disk.{kind}", "size": 8 * MIB} for kind in ("img", "vhdx")}
    async with (
        serving(config_of(tmp_path, disks=disks), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as session,
    ):
        for lun in (0, 1):
            await session.ready(lun)
            page = await session.vital_product_data(lun, 0xB2)
            if not page[5] & ANC_SUP:
                pytest.skip("needs a file system that can preallocate")
            assert await status_of(session, lun, 0) == (DEALLOCATED, 8 * MIB // BLOCK)
            cdb, data = unmap(2048, 2048, anchor=True)
            await session.good("UNMAP", lun, cdb, data_out=data)
            assert await status_of(session, lun, 2048) == (ANCHORED, 2048)
            await session.good("WRITE SAME", lun, write_same(4096, 512, UNMAP_AND_ANCHOR | 1))
            assert await status_of(session, lun, 2048) == (ANCHORED, 2560)
            await session.write(lun, 2560, b"w" * 64 * 1024)
            assert await status_of(session, lun, 2048) == (ANCHORED, 512)
            assert await status_of(session, lun, 2560) == (MAPPED, 128)
            cdb, data = unmap(2048, 2560, anchor=False)
            await session.good("UNMAP", lun, cdb, data_out=data)
            assert (await status_of(session, lun, 2048))[0] == DEALLOCATED
            assert await session.read(lun, 2048, 128) == bytes(128 * BLOCK)
