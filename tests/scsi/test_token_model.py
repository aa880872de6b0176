"""ODX tokens under concurrent writers, snapshots, reverts and fencing, compared with a model.

The model is the content of the source when POPULATE TOKEN ended. Each copy has its own part of
the destination, in which every block must be either untouched or the model's.
"""

import asyncio
import random
from collections import Counter

import pytest

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.scsi.commands import copying
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.fast_path import FastPath
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status
from tests.scsi.test_disk_model import BLOCK, KINDS, Command, YieldingStore
from tests.support.protocol.extended_copy import (
    copy_list,
    extended_copy,
    make_named_disk,
    named,
    segment,
)
from tests.support.protocol.token_copy import (
    ZERO_TOKEN,
    parse_information,
    populate_token,
    receive_information,
    write_using_token,
)
from tests.support.storage.logical_unit import data_of, make_nexus, task_for

ODX = DiskSettings(odx=True, multi_writer=True)
BLOCKS, COPIES, SLOT_BLOCKS = 64, 12, 8
UNTOUCHED = b"\xee" * BLOCK


class Lab:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.copier, self.owner = make_nexus("copier"), make_nexus("owner")
        reservation = Reservation(ReservationType(5), self.copier.key)
        reserved = State({self.copier.key: 1, self.owner.key: 2}, reservation)
        self.source, self.destination = make_named_disk(1, ODX), make_named_disk(2, ODX, reserved)
        self.copier.luns = self.owner.luns = {0: self.source, 1: self.destination}
        self.use_store(self.source, self.random.randbytes(BLOCKS * BLOCK))
        self.use_store(self.destination, UNTOUCHED * COPIES * SLOT_BLOCKS)
        self.outcomes = Counter()

    def use_store(self, lu, content):
        store = YieldingStore(len(content))
        store.content[:] = content
        store.slow = self.random.choice([(), {"write"}])
        lu.take_store(store, ODX)

    async def pause(self, most):
        for _ in range(self.random.randrange(most)):
            await asyncio.sleep(0)

    async def send(self, lu, nexus, cdb, data=()):
        outcome = execute(lu, task_for(nexus, cdb, data))
        return outcome if isinstance(outcome, Result) else await outcome

    async def copy(self, number):
        await self.pause(150)
        ranges = [(self.random.randrange(BLOCKS - 4), 4) for _ in range(2)]
        data_of(await self.send(self.source, self.copier, *populate_token(ranges, number)))
        content = self.source.store.content
        model = [content[at * BLOCK :][:BLOCK] for lba, _ in ranges for at in range(lba, lba + 4)]
        response = await self.send(self.source, self.copier, receive_information(number))
        await self.pause(30)
        token, first = parse_information(data_of(response))[2], number * SLOT_BLOCKS
        cdb, data = write_using_token(token, [(first, 3), (first + 3, 5)], 100 + number)
        task = task_for(self.copier, cdb, data)
        outcome = execute(self.destination, task)
        result = outcome if isinstance(outcome, Result) else await outcome
        is_good = result.status == Status.GOOD and not task.aborted
        self.outcomes[result.sense[12:14].hex() or result.status] += 1
        for at, expected in enumerate(model, first):
            found = self.destination.store.content[at * BLOCK :][:BLOCK]
            assert found == expected or (found == UNTOUCHED and not is_good)

    async def write(self):
        """Change the source in one of the ways that an initiator can."""
        await self.pause(200)
        lu, lba = self.source, self.random.randrange(BLOCKS - 2)
        kind = self.random.choice([*KINDS, "fast path", "fast path", "zero token", "xcopy"])
        if kind == "fast path":
            command = write_16(lba, 1), [self.random.randbytes(BLOCK)]
            if FastPath(self.owner, None, None).execute(0, command[0], BLOCK, command[1]) == b"":
                return
        elif kind == "zero token":
            command = write_using_token(ZERO_TOKEN, [(lba, 2)])
        elif kind == "xcopy":
            data = copy_list([named(lu.identity.naa)] * 2, [segment(0, lba, 2)])
            command = extended_copy(data), [data]
        else:
            cdb, data, _ = KINDS[kind](Command(kind, lba, 2, self.random.randrange(4), 0))
            command = cdb, [data]
        await self.send(lu, self.owner, *command)

    async def snapshot_or_revert(self):
        await self.pause(400)
        async with self.source.tasks.quiesce():
            if self.random.random() < 0.5:
                self.use_store(self.source, self.source.store.content)
            else:
                self.source.store.content.reverse()
                self.source.content_replaced()

    async def fence(self):
        """Return the destination as it was when the PREEMPT ended."""
        await self.pause(400)
        cdb = bytes((0x5F, self.random.choice([4, 5]), 5, 0, 0, 0, 0, 0, 24))
        keys = (2).to_bytes(8) + (1).to_bytes(8) + bytes(8)
        data_of(await self.send(self.destination, self.owner, cdb, [keys]))
        return bytes(self.destination.store.content)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seeds", [range(20), range(20, 200)], ids=["few", "many"])
async def test_tokens_yield_their_data_or_fail_and_a_fenced_copy_stops(monkeypatch, seeds):
    monkeypatch.setattr(copying, "PIECE_BYTES", 2 * BLOCK)
    outcomes = Counter()
    for seed in seeds:
        lab = Lab(seed)
        writers = [lab.write() for _ in range(12)]
        work = lab.fence(), lab.snapshot_or_revert(), *map(lab.copy, range(COPIES)), *writers
        fenced, *_ = await asyncio.gather(*work)
        assert lab.destination.store.content == fenced, seed
        lab.source.ranges.tokens.revoke_all()
        for lu in (lab.source, lab.destination):
            assert not any((lu.tasks.unfinished, lu.ranges.locks, lu.slow_path)), seed
        outcomes += lab.outcomes
    assert outcomes.keys() >= {Status.GOOD, Status.RESERVATION_CONFLICT, "2306"}
