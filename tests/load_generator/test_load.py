"""A workload ends with an error if the target does not execute its commands."""

import asyncio

import pytest

from pyiscsi_target.client import CommandFailed, ConnectionLost, Initiator, RequestRejected
from pyiscsi_target.iscsi.pdu import NopIn, NopOut, Reject, ScsiResponse
from pyiscsi_target.load_generator.load import run
from pyiscsi_target.load_generator.workloads import DiskInfo, Load
from tests.support.protocol.engine import TARGET_NAME, Target
from tests.support.protocol.fake_target import PATIENCE_S, fake_target
from tests.support.protocol.pdus import frame

READ_16 = 0x88
UNIT_ATTENTION = bytes.fromhex("0012 70000600000000 0a 00000000 2a09 00000000")


async def run_against(respond, timeout_s=PATIENCE_S):
    """Run reads. `respond` returns the PDU and the data for each READ or NOP-Out."""
    target = Target()

    def script(received):
        request = NopOut.unpack(received)
        if received[32] != READ_16 and request.ttt != 5:
            return target.feed(received)
        pdu, data = respond(request)
        pdu.stat_sn = request.exp_stat_sn
        return frame(pdu, data)

    async with fake_target() as fake:
        fake.script = script
        disk = DiskInfo(fake.portal, TARGET_NAME, 0, 512, 4096, 4096, Initiator())
        await asyncio.to_thread(run, disk, Load(4096, 1), 0, timeout_s)


async def test_command_times_out_although_the_target_sends_pings():
    with pytest.raises(ConnectionLost):
        await run_against(lambda _: (NopIn(ttt=5), b""), timeout_s=0.05)


async def test_silent_target_times_out():
    async with fake_target() as fake:
        fake.silent = True
        disk = DiskInfo(fake.portal, TARGET_NAME, 0, 512, 4096, 4096, Initiator())
        with pytest.raises(ConnectionLost, match=r"0\.02 s"):
            await asyncio.to_thread(run, disk, Load(4096, 1), 0, 0.02)


async def test_rejected_command_is_an_error():
    with pytest.raises(RequestRejected):
        await run_against(lambda request: (Reject(), request.pack()))


async def test_unit_attentions_are_not_counted_as_reads():
    with pytest.raises(CommandFailed, match=r"READ.*UNIT ATTENTION"):
        await run_against(lambda request: (ScsiResponse(status=2, itt=request.itt), UNIT_ATTENTION))
