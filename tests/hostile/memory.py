"""Attacks that need much memory. Without limits, each would exceed `memory_limit` many times."""

import asyncio
import contextlib

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.pdu import DataOut
from tests.hostile.attacks import attack
from tests.support.protocol.pdus import frame, write_command
from tests.support.scenarios.siege import BAD_LUN, LARGEST_SEGMENT_LENGTH
from tests.support.storage.images import MIB

FUA = 0x08
LONGEST = 16 * MIB  # the maximum of one command
SEGMENT_LENGTH = 262144
SEGMENT = bytes(SEGMENT_LENGTH)
READ_LONGEST = read_16(0, LONGEST // 512)
WRITE_LONGEST = write_16(0, LONGEST // 512)
WRITE_SEGMENT = write_16(0, SEGMENT_LENGTH // 512)


@attack
async def more_read_than_taken(siege):
    """Reads of 16 MiB with an expected length of 512 bytes. The answer has the residual count."""
    peer = await siege.attacker()
    cdb = bytes([READ_LONGEST[0], FUA]) + READ_LONGEST[2:]
    reads = [peer.scsi(cdb, read_bytes=512, lun=BAD_LUN) for _ in range(100)]
    await peer.send(*[pdu for _, pdu in reads])
    for tag, _ in reads:
        done = await peer.finish(tag)
        if done.status == 0:
            assert (len(done.data), done.pdu.residual) == (512, LONGEST - 512)


async def hold_back(siege):
    """Begin writes of 16 MiB, and send all requested data except the last 512 bytes of each."""
    peer = await siege.attacker()
    data = bytes(LONGEST)
    writes = [peer.scsi(WRITE_LONGEST, data=data, lun=BAD_LUN, serve=False) for _ in range(100)]
    await peer.send(*[pdu for _, pdu in writes])
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(3):
            while True:
                r2t = await peer.r2t()
                is_last = r2t.buffer_offset + r2t.desired_length == LONGEST
                r2t.desired_length -= 512 if is_last else 0
                await peer.send(peer.data_out(r2t, data))


@attack
async def writes_without_their_last_block(siege):
    """Six sessions, each with a hundred writes of 16 MiB without their last 512 bytes."""
    await asyncio.gather(*[hold_back(siege) for _ in range(6)])


@attack
async def writes_without_data(siege):
    """Writes of 16 MiB without any data."""
    data = bytes(LONGEST)
    for _ in range(10):
        peer = await siege.attacker()
        writes = [peer.scsi(WRITE_LONGEST, data=data, lun=BAD_LUN, serve=False) for _ in range(100)]
        await peer.send(*[pdu for _, pdu in writes])


@attack
async def answers_that_nobody_reads(siege):
    """Forty sessions that each request 16 MiB a hundred times, and receive nothing."""
    for _ in range(40):
        peer = await siege.attacker(receive_buffer=8192)
        reads = [peer.scsi(READ_LONGEST, read_bytes=LONGEST, lun=BAD_LUN) for _ in range(100)]
        await peer.send(*[pdu for _, pdu in reads])


def write_of_a_segment(peer):
    """Make a write with all of its data."""
    return peer.scsi(WRITE_SEGMENT, data=SEGMENT, immediate_bytes=SEGMENT_LENGTH, lun=BAD_LUN)[1]


@attack
async def commands_behind_a_missing_one(siege):
    """Writes with data that can never begin, because an earlier command is missing."""
    for _ in range(8):
        peer = await siege.attacker()
        peer.cmd_sn += 1
        await peer.send_what_fits(*[write_of_a_segment(peer) for _ in range(120)])


@attack
async def unsolicited_data_without_end(siege):
    """Writes with unsolicited data, without its last 512 bytes."""
    lun = BAD_LUN << 48
    for _ in range(8):
        peer = await siege.attacker()
        pdus = []
        for _ in range(120):
            tag = peer.next_tag()
            command = write_command(
                tag, WRITE_SEGMENT, SEGMENT_LENGTH, final=False, lun=lun, cmd_sn=peer.cmd_sn
            )
            peer.cmd_sn += 1
            pdus += [frame(command), frame(DataOut(lun=lun, itt=tag), SEGMENT[512:])]
        await peer.send_what_fits(*pdus)


@attack
async def readers_that_lag_behind(siege):
    """Thirty reads in flight all the time, so that some answers are always unread."""
    peer = await siege.attacker(receive_buffer=65536)
    tags = []
    for number in range(200):
        tag, pdu = peer.scsi(read_16(0, MIB // 512), read_bytes=MIB, lun=BAD_LUN)
        tags.append(tag)
        await peer.send(pdu)
        if number >= 30:
            await peer.finish(tags.pop(0))


@attack
async def large_pdus_without_their_end(siege):
    """Pings of 16 MiB without their last four bytes."""
    for _ in range(20):
        peer = await siege.attacker()
        _, pdu = peer.nop_out(bytes(LARGEST_SEGMENT_LENGTH))
        await peer.send_what_fits(pdu[:-4])


@attack
async def many_pdus_without_their_end(siege):
    """A hundred and fifty sessions that each send a PDU of 256 KiB without its last byte."""
    for _ in range(150):
        peer = await siege.attacker()
        await peer.send_what_fits(write_of_a_segment(peer)[:-1])
