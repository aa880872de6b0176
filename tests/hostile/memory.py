"""Memory exhaustion attacks. Without limits, each would far exceed `memory_limit`."""

import asyncio
import contextlib

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.pdu import DataOut
from tests.hostile.attacks import attack
from tests.support.protocol.pdus import frame, write_command
from tests.support.scenarios.attack_harness import BAD_LUN, LARGEST_SEGMENT_LENGTH
from tests.support.storage.images import MIB

FUA = 0x08
MAX_TRANSFER_BYTES = 16 * MIB
SEGMENT_LENGTH = 262144
SEGMENT = bytes(SEGMENT_LENGTH)
LONGEST_READ = read_16(0, MAX_TRANSFER_BYTES // 512)
LONGEST_WRITE = write_16(0, MAX_TRANSFER_BYTES // 512)
WRITE_SEGMENT = write_16(0, SEGMENT_LENGTH // 512)


@attack
async def read_overflows(attacker):
    """Read 16 MiB with an expected length of 512 bytes. The response must report the residual."""
    peer = await attacker.log_in()
    cdb = bytes([LONGEST_READ[0], FUA]) + LONGEST_READ[2:]
    reads = [peer.scsi(cdb, read_bytes=512, lun=BAD_LUN) for _ in range(100)]
    await peer.send(*[pdu for _, pdu in reads])
    for tag, _ in reads:
        done = await peer.finish(tag)
        if done.status == 0:
            assert (len(done.data), done.pdu.residual) == (512, MAX_TRANSFER_BYTES - 512)


async def withhold_last_blocks(attacker):
    """Begin writes of 16 MiB, and send all requested data except the last 512 bytes of each."""
    peer = await attacker.log_in()
    data = bytes(MAX_TRANSFER_BYTES)
    writes = [peer.scsi(LONGEST_WRITE, data=data, lun=BAD_LUN, serve=False) for _ in range(100)]
    await peer.send(*[pdu for _, pdu in writes])
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(3):
            while True:
                r2t = await peer.r2t()
                is_last = r2t.buffer_offset + r2t.desired_length == MAX_TRANSFER_BYTES
                r2t.desired_length -= 512 if is_last else 0
                await peer.send(peer.data_out(r2t, data))


@attack
async def incomplete_solicited_data(attacker):
    """Start 100 writes of 16 MiB in each of six sessions, and withhold their last 512 bytes."""
    await asyncio.gather(*[withhold_last_blocks(attacker) for _ in range(6)])


@attack
async def writes_without_data(attacker):
    """Start writes of 16 MiB and never send their data."""
    data = bytes(MAX_TRANSFER_BYTES)
    for _ in range(10):
        peer = await attacker.log_in()
        writes = [peer.scsi(LONGEST_WRITE, data=data, lun=BAD_LUN, serve=False) for _ in range(100)]
        await peer.send(*[pdu for _, pdu in writes])


@attack
async def unread_responses(attacker):
    """Send 100 reads of 16 MiB in each of 40 sessions, and never read the responses."""
    for _ in range(40):
        peer = await attacker.log_in(receive_buffer=8192)
        reads = [
            peer.scsi(LONGEST_READ, read_bytes=MAX_TRANSFER_BYTES, lun=BAD_LUN) for _ in range(100)
        ]
        await peer.send(*[pdu for _, pdu in reads])


def segment_write(peer):
    """Return a write with all of its data."""
    return peer.scsi(WRITE_SEGMENT, data=SEGMENT, immediate_bytes=SEGMENT_LENGTH, lun=BAD_LUN)[1]


@attack
async def writes_after_a_cmdsn_gap(attacker):
    """Skip a CmdSN, so that the following writes and their data stay queued."""
    for _ in range(8):
        peer = await attacker.log_in()
        peer.cmd_sn += 1
        await peer.send_what_fits(*[segment_write(peer) for _ in range(120)])


@attack
async def incomplete_unsolicited_data(attacker):
    """Send writes with unsolicited data, and withhold its last 512 bytes."""
    lun = BAD_LUN << 48
    for _ in range(8):
        peer = await attacker.log_in()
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
async def slow_reader(attacker):
    """Keep 30 reads outstanding, so that some responses are always unread."""
    peer = await attacker.log_in(receive_buffer=65536)
    tags = []
    for number in range(200):
        tag, pdu = peer.scsi(read_16(0, MIB // 512), read_bytes=MIB, lun=BAD_LUN)
        tags.append(tag)
        await peer.send(pdu)
        if number >= 30:
            await peer.finish(tags.pop(0))


@attack
async def large_incomplete_pdus(attacker):
    """Send NOP-Out PDUs of 16 MiB without their last four bytes."""
    for _ in range(20):
        peer = await attacker.log_in()
        _, pdu = peer.nop_out(bytes(LARGEST_SEGMENT_LENGTH))
        await peer.send_what_fits(pdu[:-4])


@attack
async def many_incomplete_pdus(attacker):
    """Send a PDU of 256 KiB without its last byte in each of 150 sessions."""
    for _ in range(150):
        peer = await attacker.log_in()
        await peer.send_what_fits(segment_write(peer)[:-1])
