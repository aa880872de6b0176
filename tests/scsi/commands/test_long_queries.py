"""Searches for mapped blocks do not hold up a quiesce, and survive what happens during it."""

import asyncio

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.storage.base import Extent, Provisioning
from tests.support.storage.images import MIB
from tests.support.storage.logical_unit import (
    data_of,
    make_disk,
    make_nexus,
    sense_of,
    settle,
    start,
    store_of,
    task_for,
)
from tests.support.storage.store import MemoryStore

LOG_SENSE = "4D 00 4C 00 00 0000 00FF 00"
GET_LBA_STATUS = "9E 12 0000000000001000 00000018 00 00"  # at 2 MiB


async def replace_store_during(lu, cdbs, new_store):
    """Replace the store while the first query runs, and return the results of the commands."""
    store = store_of(lu)
    store.slow = {"extents"}
    store.gate.clear()
    commands = [start(execute(lu, task_for(make_nexus(), cdb))) for cdb in cdbs]
    await settle()
    store.gate.set()
    async with lu.tasks.quiesce():
        await settle()
        lu.take_store(new_store, lu.settings)
    results = await asyncio.gather(*commands)
    assert len(store.requests("extents")) == 1
    return results


async def test_log_sense_pauses_for_a_quiesce_and_continues_with_the_new_store():
    lu = make_disk(size_bytes=8 * MIB)
    store_of(lu).provisioning = [Extent(0, MIB, Provisioning.DEALLOCATED)]  # a short answer
    [result] = await replace_store_during(lu, [LOG_SENSE], MemoryStore(8 * MIB))
    assert int.from_bytes(data_of(result)[8:12]) == 7


async def test_quiesce_waits_for_only_one_get_lba_status():
    lu = make_disk(size_bytes=8 * MIB)
    first, second = await replace_store_during(lu, [GET_LBA_STATUS] * 2, MemoryStore(MIB))
    assert data_of(first)
    assert sense_of(second)[1] is Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE
