"""Without a write cache, a power cut at any moment loses no acknowledged write."""

import asyncio
import itertools
import struct
from contextlib import suppress

import pytest

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.identifiers import Identity
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.sense import SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from tests.support.protocol.extended_copy import copy_list, extended_copy, named, segment
from tests.support.storage.images import KIB, MIB, content_of
from tests.support.storage.logical_unit import make_nexus, sense_of, task_for
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

SIZE = 8 * MIB
BLOCK = 512
BLOCKS = 8  # that each command changes
STEP = 24 * KIB  # between regions; deliberately unaligned
REGIONS = range(SIZE // STEP)
HOSTS = 8
ACKNOWLEDGEMENTS = 150  # before the power is cut
IDENTITY = Identity.from_seed(1)

WRITE, WRITE_AND_VERIFY, COMPARE_AND_WRITE, ORWRITE, WRITE_SAME = 0x8A, 0x8E, 0x89, 0x8B, 0x93


def commands(region):
    """Return the commands for a region: CDB, data, and the resulting content."""
    lba, old, new = region * STEP // BLOCK, b"\x0f", bytes([region % 15 + 1 << 4])
    length = BLOCKS * BLOCK

    def cdb(code, flags=0):
        return struct.pack(">BBQIxx", code, flags, lba, BLOCKS)

    if region % 8 == 7:
        both, half = old * (length // 2) + new * (length // 2), BLOCKS // 2
        copy = copy_list([named(IDENTITY.naa)], [segment(lba + half, lba, half, destination=0)])
        return (cdb(WRITE), both, both), (extended_copy(copy), copy, new * length)
    write = cdb(WRITE), old * length, old * length
    unmap = struct.pack(">HH4xQI4x", 22, 16, lba, BLOCKS)
    return write, (
        (cdb(WRITE), new * length, new * length),
        (cdb(WRITE_AND_VERIFY), new * length, new * length),
        (cdb(COMPARE_AND_WRITE), old * length + new * length, new * length),
        (cdb(ORWRITE), new * length, bytes([old[0] | new[0]]) * length),
        (cdb(WRITE_SAME), new * BLOCK, new * length),
        (cdb(WRITE_SAME, 0x08), bytes(BLOCK), bytes(length)),  # UNMAP=1
        (struct.pack(">B6xHx", 0x42, len(unmap)), unmap, bytes(length)),
    )[region % 8]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("suffix", "kind"),
    [(".img", ImageKind.FIXED), *itertools.product((".vhd", ".vhdx"), ImageKind)],
)
def test_power_cut_loses_no_acknowledged_write(tmp_path, suffix, kind):
    acknowledged: dict[int, bytes] = {}
    in_flight: set[int] = set()

    async def use(disk, host):
        for region in REGIONS[host::HOSTS]:
            for cdb, data, content_after in commands(region):
                in_flight.add(region)
                nexus = make_nexus()
                nexus.luns = {0: disk}
                outcome = execute(disk, task_for(nexus, cdb, [data]))
                result = outcome if isinstance(outcome, Result) else await outcome
                if result.status:
                    if sense_of(result)[0] is SenseKey.ILLEGAL_REQUEST:
                        break  # a fixed image that cannot unmap
                    return
                if (
                    len(acknowledged) == ACKNOWLEDGEMENTS
                ):  # ext4 can confirm a sync that its shutdown interrupts
                    return
                acknowledged[region] = content_after
                if len(acknowledged) == ACKNOWLEDGEMENTS:
                    cut_power(mounted)
            in_flight.remove(region)

    async def use_until_the_power_is_cut():
        store = open_image(image, read_only=False)
        settings = DiskSettings(write_cache=False)
        disk = LogicalUnit("disk", store, IDENTITY, settings)
        await asyncio.gather(*(use(disk, host) for host in range(HOSTS)))
        with suppress(StorageError):
            await store.close()

    with small_file_system(tmp_path, size_bytes=64 * MIB) as mounted:
        image = mounted / f"disk{suffix}"
        if kind is ImageKind.DIFFERENCING:
            parent = mounted / f"parent{suffix}"
            create_image(parent, NewImage(format_of(parent), ImageKind.DYNAMIC, SIZE))
            create_child(image, parent)
        else:
            create_image(image, NewImage(format_of(image), kind, SIZE))
        asyncio.run(use_until_the_power_is_cut())
        remount(mounted)
        content = content_of(image)
    found = {at: content[at * STEP :][: BLOCKS * BLOCK] for at in acknowledged.keys() - in_flight}
    assert len(found) > ACKNOWLEDGEMENTS // 2
    assert found == {at: acknowledged[at] for at in found}
