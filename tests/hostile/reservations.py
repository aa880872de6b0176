"""Attacks with PERSISTENT RESERVE OUT."""

import asyncio

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.scsi import transport_ids
from tests.hostile.attacks import attack
from tests.support.protocol.reserving import (
    APTPL,
    CLEAR,
    PREEMPT,
    PREEMPT_AND_ABORT,
    REGISTER,
    REGISTER_AND_IGNORE,
    RELEASE,
    RESERVE,
    SPEC_I_PT,
    persistent_reserve_out,
)
from tests.support.scenarios.attack_harness import BAD_LUN

REGISTER_AND_MOVE = 7
CONTROL = 0x0A  # the mode page, SPC-5 clause 7.5.8
ACTIONS = [RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT, REGISTER]


async def enable_task_aborted_status(peer):
    """Set TAS, so that commands that another node aborts also get a response."""
    await persistent_reserve_out(peer, REGISTER_AND_IGNORE, 0, 1, lun=BAD_LUN)
    await persistent_reserve_out(peer, CLEAR, 1, lun=BAD_LUN)  # keys of an earlier round
    done = await peer.command(bytes([0x1A, 8, CONTROL, 0, 255]), read_bytes=255, lun=BAD_LUN)
    page = bytearray(done.data)
    page[0] = 0  # the mode data length is reserved in MODE SELECT
    page[4 + 5] |= 0x40
    select = bytes([0x15, 0x10, 0, 0, len(page)])
    done = await peer.command(select, data=page, immediate_bytes=len(page), lun=BAD_LUN)
    assert done.status == 0, done.data.hex()


@attack
async def reservation_changes(attacker):
    """Register, reserve, preempt and write from several nodes. Each command must get a response."""
    await enable_task_aborted_status(await attacker.log_in())

    async def node(key):
        peer = await attacker.log_in()
        for _ in range(6):
            flags = attacker.random.choice([0, APTPL])
            await persistent_reserve_out(
                peer, REGISTER_AND_IGNORE, 0, key, flags=flags, lun=BAD_LUN
            )
            other = attacker.random.randint(1, 4)
            kind = attacker.random.choice([1, 3, 5, 6, 7, 8])
            action = attacker.random.choice(ACTIONS)
            await persistent_reserve_out(peer, action, key, other, kind=kind, lun=BAD_LUN)
            await peer.command(write_16(0, 8), data=bytes(4096), lun=BAD_LUN)

    await asyncio.gather(*[node(key) for key in range(1, 5)])


@attack
async def invalid_transport_ids(attacker):
    """Send SPEC_I_PT and REGISTER AND MOVE with many, corrupted or very long TransportIDs."""
    peer = await attacker.log_in()
    source = attacker.random
    for number in range(17):
        ids = b"".join(
            transport_ids.encode(f"iqn.2026-11.example.test:n{number}-{i},i,0x{i:012x}")
            for i in range(source.choice([1, 5, 100]))
        )
        more = bytearray(len(ids).to_bytes(4) + ids)
        for _ in range(source.choice([0, 1, 3])):
            more[source.randrange(len(more))] = source.randrange(256)
        action = source.choice([REGISTER, REGISTER, REGISTER_AND_MOVE])
        await persistent_reserve_out(
            peer, action, 0, number + 1, flags=SPEC_I_PT, more=bytes(more), lun=BAD_LUN
        )
        if number % 8 == 0:
            await persistent_reserve_out(peer, REGISTER_AND_IGNORE, 0, 1, lun=BAD_LUN)
            await persistent_reserve_out(peer, CLEAR, 1, lun=BAD_LUN)
