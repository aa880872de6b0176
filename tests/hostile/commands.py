"""Attacks with valid PDUs: expensive commands, and commands that abort others."""

import asyncio
import struct

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import BHS_LENGTH, TaskManagement, TaskManagementResponse
from tests.hostile.attacks import attack
from tests.support.scenarios.attack_harness import BAD_LUN, DISK_BYTES, SLOW_LUN
from tests.support.storage.images import MIB

BLOCKS = DISK_BYTES // 512
MAX_TRANSFER_BYTES = 16 * MIB
MANAGEMENT = list(TaskManagement)
WARM, COLD = TaskManagement.TARGET_WARM_RESET, TaskManagement.TARGET_COLD_RESET


async def run_commands(peer, *commands):
    """Send commands together, and wait for all responses."""
    await peer.send(*[pdu for _, pdu in commands])
    for tag, _ in commands:
        await peer.finish(tag)


@attack
async def reads_in_small_segments(attacker):
    """Read 16 MiB at a time with a MaxRecvDataSegmentLength of 512 bytes."""

    async def read():
        peer = await attacker.log_in(keys={"MaxRecvDataSegmentLength": "512"})
        _, pdu = peer.scsi(
            read_16(0, MAX_TRANSFER_BYTES // 512), read_bytes=MAX_TRANSFER_BYTES, lun=BAD_LUN
        )
        await peer.send(pdu)
        for _ in range(500):
            await peer.receive_one()
        peer.close()

    await asyncio.gather(*[read() for _ in range(4)])


@attack
async def single_block_reads(attacker):
    """Send a thousand single-block reads."""
    peer = await attacker.log_in()
    for _ in range(10):
        lba = attacker.random.randrange(BLOCKS)
        reads = [peer.scsi(read_16(lba, 1), read_bytes=512, lun=BAD_LUN) for _ in range(100)]
        await run_commands(peer, *reads)


@attack
async def full_command_queues(attacker):
    """Fill the command queues of 120 sessions with small reads at the same time."""
    peers = [await attacker.log_in() for _ in range(120)]
    for peer in peers:
        reads = [peer.scsi(read_16(n, 8), read_bytes=4096, lun=BAD_LUN)[1] for n in range(100)]
        await peer.send(*reads)
    await asyncio.gather(*[peer.skip(100 * (BHS_LENGTH + 4096)) for peer in peers])


@attack
async def random_cdbs(attacker):
    """Send CDBs with random operation codes, fields and data."""
    source = attacker.random
    for _ in range(4):
        peer = await attacker.log_in()
        commands = []
        for _ in range(60):
            cdb = bytes([source.randrange(256)]) + bytes(
                source.choice([0, 0, 0, 1, 8, 255, source.randrange(256)]) for _ in range(15)
            )
            data = source.randbytes(source.choice([0, 0, 8, 24, 512]))
            read_bytes = 0 if data else source.choice([0, 8, 255, 65536])
            commands.append(
                peer.scsi(
                    cdb, data=data, immediate_bytes=len(data), read_bytes=read_bytes, lun=BAD_LUN
                )
            )
        await run_commands(peer, *commands)


def unmap(lba, blocks):
    """Return the CDB and parameters of UNMAP (SBC-4 clause 5.32)."""
    parameters = struct.pack(">HH4xQI4x", 22, 16, lba, blocks)
    return struct.pack(">B6xHx", 0x42, len(parameters)), parameters


@attack
async def maximum_length_ranges(attacker):
    """Send UNMAP, WRITE SAME and COMPARE AND WRITE with the longest allowed ranges."""
    block = attacker.random.randbytes(512)

    async def change():
        peer = await attacker.log_in()
        for _ in range(2):
            lba = attacker.random.randrange(BLOCKS - 32768)
            unmap_cdb, range_list = unmap(0, BLOCKS)
            write_same = struct.pack(">BBQIxx", 0x93, 0, lba, 32768)
            compare = struct.pack(">BBQ3xBxx", 0x89, 0, lba, 255)
            pairs = [(unmap_cdb, range_list), (write_same, block), (compare, bytes(510 * 512))]
            await run_commands(
                peer,
                *[
                    peer.scsi(cdb, data=data, immediate_bytes=min(len(data), 65536), lun=BAD_LUN)
                    for cdb, data in pairs
                ],
            )

    await asyncio.gather(*[change() for _ in range(6)])


@attack
async def commands_to_a_slow_disk(attacker):
    """Queue many commands on a disk with a latency of 20 ms."""

    async def work():
        peer = await attacker.log_in()
        data = bytes(65536)
        writes = [peer.scsi(write_16(0, 128), data=data, lun=SLOW_LUN) for _ in range(8)]
        reads = [peer.scsi(read_16(0, 128), read_bytes=65536, lun=SLOW_LUN) for _ in range(8)]
        await run_commands(peer, *writes, *reads)

    await asyncio.gather(*[work() for _ in range(6)])


@attack
async def abandoned_fua_writes(attacker):
    """Abort FUA writes and disconnect while the kernel is still processing them."""

    async def work():
        for _ in range(4):
            peer = await attacker.log_in()
            cdbs = [write_16(8 * attacker.random.randrange(64), 8, fua=True) for _ in range(32)]
            writes = [
                peer.scsi(cdb, data=bytes(4096), immediate_bytes=4096, lun=BAD_LUN) for cdb in cdbs
            ]
            await peer.send(*[pdu for _, pdu in writes])
            await peer.manage(TaskManagement.ABORT_TASK, lun=BAD_LUN, tag=writes[-1][0])
            peer.reset()

    await asyncio.gather(*[work() for _ in range(4)])


@attack
async def task_aborts(attacker):
    """Abort commands on a slow disk, from the same session and from other sessions."""

    async def work(lun):
        peer = await attacker.log_in()
        for _ in range(5):
            data = bytes(65536)
            commands = [peer.scsi(write_16(0, 128), data=data, lun=lun) for _ in range(4)]
            await peer.send(*[pdu for _, pdu in commands])
            function = attacker.random.choice([f for f in MANAGEMENT if f not in (WARM, COLD)])
            await peer.manage(function, lun=lun, tag=attacker.random.choice(commands)[0])

    await asyncio.gather(*[work(lun) for lun in (BAD_LUN, SLOW_LUN) * 4])


@attack
async def target_resets(attacker):
    """Reset the target without access to all of its disks. The cold reset must be denied."""
    for _ in range(5):
        peer = await attacker.log_in()
        await peer.manage(WARM, lun=BAD_LUN)
        response = await peer.manage(COLD, lun=BAD_LUN)
        assert response == TaskManagementResponse.AUTHORIZATION_FAILED
