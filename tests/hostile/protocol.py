"""Attacks that violate RFC 7143 after the login."""

import asyncio
import contextlib
from collections.abc import Callable

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import BHS_LENGTH, FINAL, Opcode, TaskManagement
from pyiscsi_target.iscsi.pdu import DataOut, TextRequest
from tests.hostile.attacks import attack
from tests.support.protocol.pdus import frame
from tests.support.protocol.peer import Peer
from tests.support.scenarios.attack_harness import BAD_LUN

BLOCK = bytes(512)
DIGESTS = {"HeaderDigest": "CRC32C", "DataDigest": "CRC32C"}


def write(peer):
    """Return a write of one block with its data."""
    return peer.scsi(write_16(0, 1), data=BLOCK, immediate_bytes=512, lun=BAD_LUN)[1]


# One valid PDU of each kind that an initiator sends.
PDUS: list[Callable[[Peer], bytes]] = [
    write,
    lambda peer: peer.scsi(read_16(0, 8), read_bytes=4096, lun=BAD_LUN)[1],
    lambda peer: peer.scsi(write_16(0, 8), data=bytes(4096), lun=BAD_LUN)[1],
    lambda peer: peer.nop_out(b"ping")[1],
    lambda peer: peer.management(TaskManagement.ABORT_TASK, lun=BAD_LUN, tag=1)[1],
    lambda peer: peer.text([("SendTargets", "")])[1],
    lambda peer: frame(DataOut(flags=FINAL, itt=1, ttt=1), BLOCK),
    lambda peer: peer.logout_request()[1],
]


@attack
async def garbage_after_login(attacker):
    """Send random bytes instead of PDUs."""
    for _ in range(12):
        peer = await attacker.log_in()
        await peer.send_and_close(
            attacker.random.randbytes(attacker.random.choice([1, 48, 600, 9000]))
        )


@attack
async def corrupted_pdu_headers(attacker):
    """Send PDUs of every kind with a few corrupted header bytes."""
    for _ in range(15):
        peer = await attacker.log_in()
        sent = []
        for _ in range(20):
            pdu = bytearray(attacker.random.choice(PDUS)(peer))
            for _ in range(attacker.random.randint(0, 2)):
                # Rarely the lengths: after a wrong length, the rest cannot be decoded.
                at = attacker.random.choice([0, 1, attacker.random.randrange(8, BHS_LENGTH)])
                pdu[at] = attacker.random.randrange(256)
            sent.append(bytes(pdu))
        await peer.send_and_close(*sent)


@attack
async def truncated_pdus(attacker):
    """Close or reset the connection at a random offset in a write PDU."""
    for length in attacker.random.sample(range(560), 20):
        peer = await attacker.log_in()
        await peer.send(write(peer)[:length])
        if length % 2:
            peer.reset()
        else:
            peer.close()


@attack
async def one_byte_at_a_time(attacker):
    """Send PDUs one byte at a time. Each must get a response."""
    peer = await attacker.log_in()
    for _ in range(3):
        tag, pdu = peer.scsi(write_16(0, 1), data=BLOCK, immediate_bytes=512, lun=BAD_LUN)
        for byte in pdu:
            await peer.send(bytes([byte]))
            await asyncio.sleep(0)
        await peer.finish(tag)


@attack
async def invalid_digests(attacker):
    """Send PDUs with invalid header and data digests."""
    for _ in range(10):
        peer = await attacker.connect()
        await peer.log_in(keys=DIGESTS)
        pdu = write(peer)
        header, data = pdu[:BHS_LENGTH], pdu[BHS_LENGTH:]
        await peer.send_and_close(
            header, attacker.random.randbytes(4), data, attacker.random.randbytes(4)
        )


@attack
async def invalid_cmdsns(attacker):
    """Send commands with duplicate, decreasing, out-of-window or skipped CmdSNs."""
    for _ in range(8):
        peer = await attacker.log_in()
        sent = []
        for _ in range(50):
            sent.append(write(peer))
            peer.cmd_sn += attacker.random.choice([-2, -1, 0, 0, 1, 5, 127, 1 << 31])
            peer.cmd_sn &= 0xFFFFFFFF
        await peer.send_and_close(*sent)


@attack
async def invalid_data_out(attacker):
    """Send Data-Out PDUs that are out of order, too long, duplicated, or for another task."""
    data = bytes(1 << 20)
    for _ in range(6):
        peer = await attacker.log_in()
        commands = [
            peer.scsi(write_16(0, 2048), data=data, lun=BAD_LUN, serve=False)[1] for _ in range(4)
        ]
        await peer.send(*commands)
        r2ts = [await peer.r2t() for _ in range(4)]
        attacker.random.shuffle(r2ts)
        sent = []
        for r2t in r2ts:
            wrong = attacker.random.choice(["itt", "ttt", "buffer_offset", "desired_length"])
            setattr(r2t, wrong, attacker.random.choice([0, 1, 512, 65536]))
            sent += [peer.data_out(r2t, data)] * attacker.random.randint(1, 2)
        await peer.send_and_close(*sent)


@attack
async def ping_flood(attacker):
    """Send thousands of small NOP-Out PDUs. Each must get a response."""
    peer = await attacker.log_in()
    for _ in range(10):
        pings = [peer.nop_out(b"x") for _ in range(200)]
        await peer.send(*[pdu for _, pdu in pings])
        for tag, _ in pings:
            await peer.finish(tag)


@attack
async def immediate_pdu_flood(attacker):
    """Send 48-byte immediate PDUs as fast as possible on several connections."""

    async def flood(number):
        peer = await attacker.log_in()
        immediate = [
            peer.nop_out()[1],
            peer.scsi(bytes(6), lun=BAD_LUN, immediate=True)[1],
            peer.management(TaskManagement.ABORT_TASK, lun=BAD_LUN, tag=1)[1],
        ]
        await peer.send_and_close(immediate[number % 3] * 2000)

    await asyncio.gather(*map(flood, range(6)))


@attack
async def unread_ping_responses(attacker):
    """Send NOP-Out PDUs with large payloads, and never read the responses."""
    for _ in range(4):
        peer = await attacker.log_in(receive_buffer=8192)
        data = bytes(8192)
        await peer.send_what_fits(*[peer.nop_out(data)[1] for _ in range(1000)])


@attack
async def endless_text_negotiations(attacker):
    """Send text requests that always continue (C=1), and negotiations that never end (F=0)."""
    for number in range(6):
        peer = await attacker.log_in()
        flags = 0x40 if number % 2 else 0
        key = b"X-" + b"k" * 40 + b"=" + b"v" * 4000
        sent = []
        for _ in range(20):
            request = TextRequest(Opcode.TEXT_REQUEST, flags, itt=7, cmd_sn=peer.cmd_sn)
            peer.cmd_sn += 1
            sent.append(frame(request, key))
        await peer.send_and_close(*sent)


@attack
async def disconnects_during_writes(attacker):
    """Close or reset the connection while sending write data, as a crashed initiator does."""
    data = bytes(1 << 20)
    for number in range(9):
        peer = await attacker.log_in()
        _, pdu = peer.scsi(write_16(0, 2048), data=data, lun=BAD_LUN, serve=False)
        await peer.send(pdu)
        r2t = await peer.r2t()
        part = peer.data_out(r2t, data)[: attacker.random.randrange(1 << 20)]
        with contextlib.suppress(ConnectionError):
            await peer.send(part)
        if number % 3:
            peer.reset()
        else:
            peer.close()
