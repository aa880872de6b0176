"""Task management: its function codes, and its effect on running commands."""

import asyncio
from dataclasses import dataclass

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.iscsi.constants import TaskManagementResponse as Code
from pyiscsi_target.scsi.task_management import TaskManagementFunction as Function
from pyiscsi_target.scsi.task_management import TaskManagementResponse as Response
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

# RFC 7143 section 11.5.1 and RFC 7144 section 4.1
NUMBERS = {
    Function.ABORT_TASK: 1,
    Function.ABORT_TASK_SET: 2,
    Function.CLEAR_ACA: 3,
    Function.CLEAR_TASK_SET: 4,
    Function.LOGICAL_UNIT_RESET: 5,
    Function.TARGET_WARM_RESET: 6,
    Function.TARGET_COLD_RESET: 7,
    Function.QUERY_TASK: 9,
    Function.QUERY_TASK_SET: 10,
    Function.I_T_NEXUS_RESET: 11,
    Function.QUERY_ASYNC_EVENT: 12,
}


def test_every_function_except_task_reassign_has_its_code():
    """The engine handles that one, because error recovery level 0 has no reassignment."""
    assert {function: function.value for function in Function} == NUMBERS
    assert set(TaskManagement) - {one.value for one in Function} == {TaskManagement.TASK_REASSIGN}


# RFC 7143 section 11.6.1 and RFC 7144 section 4.2
CODES = {
    Response.FUNCTION_COMPLETE: 0,
    Response.TASK_DOES_NOT_EXIST: 1,
    Response.INCORRECT_LOGICAL_UNIT_NUMBER: 2,
    Response.FUNCTION_NOT_SUPPORTED: 5,
    Response.FUNCTION_NOT_AUTHORIZED: 6,
    Response.FUNCTION_SUCCEEDED: 7,
    Response.FUNCTION_REJECTED: 255,
}


def test_every_response_has_its_code():
    assert {response: Code(response.value) for response in Response} == CODES


# Through real sockets: what is in flight, in transfer and queued

BLOCK = 512
OTHER_ISID = bytes(5) + b"\x01"
COMPLETE, SUCCEEDED = 0, 7
BUS_DEVICE_RESET, CLEARED_BY_ANOTHER = (0x29, 0x03), (0x2F, 0x00)
TASK_ABORTED = 0x40
CONTROL_PAGE = 0x0A


async def settle():
    """Let all callbacks and sockets run."""
    for _ in range(50):
        await asyncio.sleep(0)


async def test_aborted_running_task_gets_no_response(tmp_path):
    """Its tag can be reused, and a later write runs after it."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold()
        tag, pdu = peer.scsi(write_16(0, 1), data=b"x" * BLOCK, immediate_bytes=BLOCK)
        await peer.send(pdu)
        await store.begun.get()
        assert await peer.manage(TaskManagement.ABORT_TASK, tag=tag) == COMPLETE
        await peer.ready()
        assert tag not in peer.finished
        peer._tag = tag - 1
        later, pdu = peer.scsi(write_16(0, 1), data=b"y" * BLOCK, immediate_bytes=BLOCK)
        assert later == tag
        await peer.send(pdu)
        await settle()
        assert store.begun.empty()
        store.gate.set()
        assert (await peer.finish(later)).status == 0
        assert (await peer.command(read_16(0, 1), read_bytes=BLOCK)).data == b"y" * BLOCK


async def test_aborted_task_discards_its_remaining_data(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        data = bytes([7]) * MIB
        tag, pdu = peer.scsi(write_16(0, MIB // BLOCK), data=data, serve=False)
        await peer.send(pdu)
        burst = peer.data_out(await peer.r2t(), data)
        itt, request = peer.management(TaskManagement.LOGICAL_UNIT_RESET)
        half = len(burst) // 2  # two of its four PDUs
        await peer.send(burst[:half], request, burst[half:])
        assert (await peer.finish(itt)).pdu.response == COMPLETE
        await peer.ready()
        assert tag not in peer.finished
        done = await peer.command(read_16(0, MIB // BLOCK), read_bytes=MIB)
        assert done.data == bytes(MIB)


TWO_DISKS = {
    "one": {"path": "one.img", "size": 64 * MIB},
    "two": {"path": "two.img", "size": 64 * MIB},
}


async def fill_up(peer):
    """Send sixteen writes to LUN 0, which reach the R2T limit, and one write to LUN 1."""
    data = bytes([7]) * MIB
    writes = [
        peer.scsi(write_16(n * 2048, 2048), data=data, serve=False, lun=n // 16) for n in range(17)
    ]
    await peer.send(*[pdu for _, pdu in writes])
    for _ in range(16):
        await peer.r2t()


@pytest.mark.slow
async def test_reset_by_another_session_lets_the_next_transfer_start(tmp_path):
    """Its R2T is sent immediately."""
    async with serving(config_of(tmp_path, disks=TWO_DISKS), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        while (await peer.command(bytes(6), lun=1)).status:
            pass
        await fill_up(peer)
        assert await other.manage(TaskManagement.LOGICAL_UNIT_RESET) == COMPLETE
        assert (await peer.r2t()).lun == 1 << 48


async def test_later_commands_are_not_aborted(tmp_path):
    """RFC 7143 section 4.2.2.1, even if both arrive in one TCP segment."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        store = live.hold()
        before, first = peer.scsi(read_16(0, 1), read_bytes=BLOCK)
        itt, request = peer.management(TaskManagement.ABORT_TASK_SET)
        after, second = peer.scsi(read_16(8, 1), read_bytes=BLOCK)
        peer.send_now(first, request, second)
        await store.begun.get()
        await settle()
        store.gate.set()
        assert (await peer.finish(itt)).pdu.response == COMPLETE
        assert (await peer.finish(after)).status == 0
        assert before not in peer.finished


async def set_task_aborted_status(peer):
    """TAS=1 in the control mode page (SPC-5 clause 7.5.8)."""
    sense = await peer.command(bytes([0x1A, 0x08, CONTROL_PAGE, 0, 24, 0]), read_bytes=24)
    page = bytearray(sense.data[4:])
    page[0] &= 0x3F
    page[5] |= 0x40
    parameters = bytes(4) + bytes(page)
    select = bytes([0x15, 0x10, 0, 0, len(parameters), 0])
    done = await peer.command(select, data=parameters, immediate_bytes=len(parameters))
    assert done.status == 0


async def test_with_tas_a_command_without_r2t_is_answered(tmp_path):
    """No data has been requested for it yet, so it is answered immediately."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        await set_task_aborted_status(peer)
        await other.ready()
        data = bytes([7]) * MIB
        writes = [other.scsi(write_16(0, 2048), data=data, serve=False) for _ in range(17)]
        await other.send(*[pdu for _, pdu in writes])
        for _ in range(16):
            await other.r2t()
        cleared = asyncio.create_task(peer.manage(TaskManagement.CLEAR_TASK_SET))
        aborted = await other.finish(writes[16][0])
        assert aborted.status == TASK_ABORTED
        assert aborted.asc == (0x2F, 0x00), "VirtualBox takes a status without sense for GOOD"
        assert await cleared == COMPLETE


async def test_target_cold_reset_closes_sessions_with_running_commands(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        store = live.hold()
        for session in (peer, other):
            _, pdu = session.scsi(read_16(0, 1), read_bytes=BLOCK)
            await session.send(pdu)
            await store.begun.get()
        answer = asyncio.create_task(peer.manage(TaskManagement.TARGET_COLD_RESET))
        await settle()
        store.gate.set()
        assert await answer == COMPLETE
        await other.wait_closed()


# Three sessions on one disk: the requester, another at the same target, and one at another target.
# Each has one write in flight and one in transfer.

SECOND = "iqn.2026-11.example.test:second"
NO_RESPONSE = None
GOOD = 0


class BusySession:
    """A session with a running write (block 0) and one that waits for Data-Out (block 8)."""

    def __init__(self, peer, number):
        self.peer = peer
        self.data = bytes([number]) * BLOCK
        self.lba = number * 16
        self.in_flight = self.in_transfer = 0
        self.burst = b""

    async def begin(self, store):
        self.in_flight, one = self.peer.scsi(
            write_16(self.lba, 1), data=self.data, immediate_bytes=BLOCK
        )
        self.in_transfer, two = self.peer.scsi(
            write_16(self.lba + 8, 1), data=self.data, serve=False
        )
        await self.peer.send(one, two)
        await store.begun.get()
        self.burst = self.peer.data_out(await self.peer.r2t(), self.data)

    async def outcome(self, tag):
        """Return the status of a command, or None if it got no response."""
        await self.attentions()  # all earlier responses have arrived
        return (await self.peer.finish(tag)).status if tag in self.peer.finished else NO_RESPONSE

    async def attentions(self):
        found = []
        while (done := await self.peer.command(bytes(6))).status:
            found.append(done.asc)
        return found


@dataclass(frozen=True)
class Row:
    """The effect of a function with TAS=0 on each of three sessions."""

    function: TaskManagement
    requester: tuple[int | None, int | None]  # outcomes of the requester's two writes
    aborts_others: bool = False
    own_attention: tuple[int, int] | None = None
    other_attention: tuple[int, int] | None = None
    other_attention_with_tas: tuple[int, int] | None = None
    response: int = COMPLETE


BUS_RESET, NEXUS_LOSS, POWER_ON = (0x29, 0x02), (0x29, 0x07), (0x29, 0x01)
MATRIX = [
    Row(TaskManagement.CLEAR_TASK_SET, (NO_RESPONSE, NO_RESPONSE), True, None, CLEARED_BY_ANOTHER),
    Row(
        TaskManagement.LOGICAL_UNIT_RESET,
        (NO_RESPONSE, NO_RESPONSE),
        True,
        *(BUS_DEVICE_RESET,) * 3,
    ),
    Row(TaskManagement.ABORT_TASK, (NO_RESPONSE, GOOD)),
    Row(TaskManagement.ABORT_TASK_SET, (NO_RESPONSE, NO_RESPONSE)),
    Row(TaskManagement.TARGET_WARM_RESET, (NO_RESPONSE, NO_RESPONSE), True, *(BUS_RESET,) * 3),
    Row(TaskManagement.I_T_NEXUS_RESET, (NO_RESPONSE, NO_RESPONSE), False, NEXUS_LOSS),
    Row(TaskManagement.QUERY_TASK, (GOOD, GOOD), response=SUCCEEDED),
    Row(TaskManagement.QUERY_TASK_SET, (GOOD, GOOD), response=SUCCEEDED),
    Row(TaskManagement.QUERY_ASYNCHRONOUS_EVENT, (GOOD, GOOD)),
]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("tas", [False, True], ids=["TAS=0", "TAS=1"])
@pytest.mark.parametrize("row", MATRIX, ids=lambda row: row.function.name)
async def test_function_affects_each_of_three_sessions_as_specified(tmp_path, row, tas):
    config = config_of(tmp_path, targets={TARGET: {}, SECOND: {}})
    async with serving(config, tmp_path) as live:
        level_2 = {"iSCSIProtocolLevel": "2"}
        requester = BusySession(await live.log_in(keys=level_2), 1)
        other = BusySession(await live.log_in(isid=OTHER_ISID), 2)
        elsewhere = BusySession(await live.log_in(SECOND, isid=OTHER_ISID), 3)
        if tas:
            await set_task_aborted_status(requester.peer)
        others = [other, elsewhere]
        for member in others:
            await member.attentions()
        store = live.hold()
        for member in (requester, *others):
            await member.begin(store)
        asked = asyncio.create_task(requester.peer.manage(row.function, tag=requester.in_flight))
        await live.until(lambda: bool(live.events("task_management")))
        store.gate.set()
        assert await asked == row.response
        assert await requester.attentions() == ([row.own_attention] if row.own_attention else [])
        other_attention = row.other_attention_with_tas if tas else row.other_attention
        for member in others:
            assert await member.attentions() == ([other_attention] if other_attention else [])
        theirs: int | None = GOOD
        if row.aborts_others:
            theirs = TASK_ABORTED if tas else NO_RESPONSE
        for member in (requester, *others):
            await member.peer.send(member.burst)  # late data is discarded or completes the write
        await live.until(lambda: not live.app._units["disk"].tasks.unfinished)
        for member, outcomes in (
            (requester, row.requester),
            (other, (theirs,) * 2),
            (elsewhere, (theirs,) * 2),
        ):
            assert (
                await member.outcome(member.in_flight),
                await member.outcome(member.in_transfer),
            ) == (outcomes)
            written = await requester.peer.command(read_16(member.lba + 8, 1), read_bytes=BLOCK)
            assert written.data == (member.data if outcomes[1] == GOOD else bytes(BLOCK))


async def test_cold_reset_keeps_the_sessions_of_another_target(tmp_path):
    """They get a unit attention."""
    config = config_of(tmp_path, targets={TARGET: {}, SECOND: {}})
    async with serving(config, tmp_path) as live:
        peer, elsewhere = await live.log_in(), BusySession(await live.log_in(SECOND), 1)
        in_transfer, pdu = elsewhere.peer.scsi(write_16(0, 1), data=b"x" * BLOCK, serve=False)
        await elsewhere.peer.send(pdu)
        await elsewhere.peer.r2t()
        assert await peer.manage(TaskManagement.TARGET_COLD_RESET) == COMPLETE
        await peer.wait_closed()
        assert await elsewhere.attentions() == [POWER_ON]
        assert in_transfer not in elsewhere.peer.finished
        again = BusySession(await (await live.connect()).log_in(), 2)
        assert await again.attentions() == [(0x29, 0x00)]


async def test_reset_releases_reserve_but_keeps_persistent_reservations(tmp_path):
    """A reset releases a reservation made with RESERVE (SPC-2), but not a persistent one."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        holder, other = (
            BusySession(await live.log_in(), 1),
            BusySession(await live.log_in(isid=OTHER_ISID), 2),
        )
        for function in (TaskManagement.LOGICAL_UNIT_RESET, TaskManagement.TARGET_WARM_RESET):
            assert (await holder.peer.command(RESERVE_6)).status == GOOD
            assert (await other.peer.command(read_16(0, 1), read_bytes=BLOCK)).status == CONFLICT
            assert await other.peer.manage(TaskManagement.CLEAR_TASK_SET) == COMPLETE
            assert (await other.peer.command(read_16(0, 1), read_bytes=BLOCK)).status == CONFLICT
            assert await other.peer.manage(function) == COMPLETE
            await other.attentions()
            assert (await other.peer.command(read_16(0, 1), read_bytes=BLOCK)).status == GOOD
            await holder.attentions()
        await reserve_out(holder.peer, REGISTER, 0, 0xA)
        await reserve_out(holder.peer, RESERVE, 0xA)
        for function in (TaskManagement.LOGICAL_UNIT_RESET, TaskManagement.TARGET_WARM_RESET):
            assert await other.peer.manage(function) == COMPLETE
            await other.attentions()
            assert await write_status(other.peer) == CONFLICT
            await holder.attentions()
            assert await write_status(holder.peer) == GOOD
        assert await holder.peer.manage(TaskManagement.TARGET_COLD_RESET) == COMPLETE
        await holder.peer.wait_closed()
        other = BusySession(await live.log_in(isid=OTHER_ISID), 2)
        assert await write_status(other.peer) == CONFLICT
        assert await write_status(await live.log_in()) == GOOD


RESERVE_6 = bytes([0x16, 0, 0, 0, 0, 0])
CONFLICT = 0x18


async def write_status(peer):
    done = await peer.command(write_16(0, 1), data=bytes(BLOCK), immediate_bytes=BLOCK)
    return done.status
