"""Task management functions with nexuses that share disks: each function, with TAS=0 and TAS=1.

There are four nexuses: `me` sends the function, `other` uses the same target, `elsewhere` uses the
same disk through another target, and `idle` has no tasks. The shared disk is LUN 0; `me` and
`other` also use a second disk at LUN 1.
"""

import asyncio
from dataclasses import dataclass, field

import pytest

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.target_device import TargetDevice
from pyiscsi_target.scsi.task import Nexus, Result, Status, Task, TaskAttribute
from pyiscsi_target.scsi.task_management import TaskManagementFunction as Function
from pyiscsi_target.scsi.task_management import TaskManagementResponse as Response
from tests.support.storage.logical_unit import (
    make_disk,
    make_nexus,
    make_slow_disk,
    settle,
    start,
    task_for,
)
from tests.support.storage.store import MemoryStore

WRITE = "2a 00 00000000 00 0001"
READ = "28 00 00000000 00 0001"
TEST_UNIT_READY = "00"
DATA = [bytes(512)]
LUN_1 = 1 << 48

CLEARED = Asc.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR
LU_RESET = Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED
WARM = Asc.SCSI_BUS_RESET_OCCURRED
COLD = Asc.POWER_ON_OCCURRED
LOSS = Asc.I_T_NEXUS_LOSS_OCCURRED
FIRST = Asc.POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED


@dataclass
class Work:
    """A nexus's tasks on one disk: one that executes and one whose data is in transfer."""

    executing: Task
    pending: asyncio.Task[Result]
    transferring: Task
    notified: list[Task] = field(default_factory=list)  # aborts reported to the transport

    @property
    def tasks(self):
        return self.executing, self.transferring


@dataclass
class Scenario:
    target: TargetDevice
    another_target: TargetDevice
    disk: LogicalUnit
    second: LogicalUnit
    stores: list[MemoryStore]
    me: Nexus
    other: Nexus
    elsewhere: Nexus
    idle: Nexus
    work: dict[tuple[str, int], Work] = field(default_factory=dict)

    def begin(self, name, lun, tag):
        nexus: Nexus = getattr(self, name)
        device = self.another_target if name == "elsewhere" else self.target
        executing = task_for(nexus, WRITE, DATA, tag=tag)
        transferring = task_for(nexus, WRITE, tag=tag + 1)
        executing.lun = transferring.lun = lun << 48
        work = Work(executing, start(device.execute(executing)), transferring)
        transferring.on_abort = lambda: work.notified.append(transferring)
        device.register(transferring)
        self.work[name, lun] = work

    async def manage(self, function, lun=0, tag=0):
        """Send the function from `me`, unblock the stores, and return the response."""
        response = self.target.manage(function, self.me, lun, tag)
        self.open_gates()
        return response

    def disk_read(self, nexus):
        return self.target.execute(task_for(nexus, READ, tag=99))

    def open_gates(self):
        for store in self.stores:
            store.gate.set()

    async def finish(self):
        """Finish every task, so that no coroutine is left pending."""
        self.open_gates()
        for work in self.work.values():
            await work.pending
        for device in (self.target, self.another_target):
            for work in self.work.values():
                device.finish(work.transferring)

    def take_attentions(self, name, lu):
        def attentions():
            while (asc := lu.attentions.take(getattr(self, name))) is not None:
                yield asc

        return list(attentions())


@pytest.fixture
async def scenario():
    (disk, store), (second, second_store) = make_slow_disk(), make_slow_disk()
    stores = [store, second_store]
    me, other, elsewhere, idle = map(make_nexus, ("me", "other", "elsewhere", "idle"))
    made = Scenario(
        TargetDevice("t"), TargetDevice("u"), disk, second, stores, me, other, elsewhere, idle
    )
    for nexus in (me, other, idle):
        nexus.luns.update({0: disk, 1: second})
        made.target.attach(nexus)
    elsewhere.luns[5] = disk
    made.another_target.attach(elsewhere)
    for lu in (disk, second):
        lu.attentions.pending.clear()
    for tag, (name, lun) in enumerate(
        (("me", 0), ("me", 1), ("other", 0), ("other", 1), ("elsewhere", 5))
    ):
        made.begin(name, lun, tag * 2)
    await settle()
    return made


@dataclass(frozen=True)
class Row:
    """What a function must do if `me` sends it for LUN 0, and for tag 0, which executes there.

    - `mine`: which tasks of `me` it aborts
    - `theirs`: whether it aborts the tasks of the others
    - `second`: whether it affects the second disk too
    - `reset`: the unit attention of every nexus on each affected disk
    - `loss`: whether `me` gets the unit attention of a nexus loss
    """

    function: Function
    mine: str
    theirs: bool
    second: bool = False
    reset: Asc | None = None
    loss: bool = False


MATRIX = [
    Row(Function.ABORT_TASK, "one", False),
    Row(Function.ABORT_TASK_SET, "all", False),
    Row(Function.CLEAR_TASK_SET, "all", True),
    Row(Function.LOGICAL_UNIT_RESET, "all", True, reset=LU_RESET),
    Row(Function.TARGET_WARM_RESET, "all", True, second=True, reset=WARM),
    Row(Function.TARGET_COLD_RESET, "all", True, second=True, reset=COLD),
    Row(Function.I_T_NEXUS_RESET, "all", False, second=True, loss=True),
    Row(Function.QUERY_TASK, "none", False),
    Row(Function.QUERY_TASK_SET, "none", False),
    Row(Function.QUERY_ASYNC_EVENT, "none", False),
]
every_function = pytest.mark.parametrize("row", MATRIX, ids=lambda row: row.function.name)
both_tas = pytest.mark.parametrize("tas", [False, True], ids=["TAS=0", "TAS=1"])


def aborted_by(row, name, lun):
    """Whether the executing and the transferring task of a nexus are aborted."""
    if name == "me":
        on_disk = {"none": (False, False), "one": (True, False), "all": (True, True)}[row.mine]
        return on_disk if lun == 0 else (row.second, row.second)
    if lun == 1:
        return (row.second and row.theirs,) * 2
    return (row.theirs, row.theirs)


@every_function
@both_tas
async def test_function_aborts_the_specified_tasks_with_the_specified_status(scenario, row, tas):
    """SAM-6 7: Each task management function aborts the tasks that the standard lists. Tasks of
    other initiators end with TASK ABORTED if TAS=1, and without a response if TAS=0.
    """
    for lu in (scenario.disk, scenario.second):
        lu.mode.task_aborted_status = tas
    await scenario.manage(row.function)
    for (name, lun), work in scenario.work.items():
        expected = aborted_by(row, name, lun)
        assert (work.executing.aborted, work.transferring.aborted) == expected, (name, lun)
        assert work.notified == ([work.transferring] if expected[1] else []), (name, lun)
        for task in work.tasks:
            assert task.answer_aborted is (task.aborted and tas and name != "me"), (name, lun)
        status = (await work.pending).status
        answered = work.executing.aborted and tas and name != "me"
        assert (status == Status.TASK_ABORTED) is answered, (name, lun)
    await scenario.finish()


@every_function
@both_tas
async def test_function_raises_unit_attentions_on_the_affected_nexuses(scenario, row, tas):
    """SAM-6 7: Each affected nexus gets one unit attention (29h or 2Fh/00h), regardless of the
    target that it uses.
    """
    for lu in (scenario.disk, scenario.second):
        lu.mode.task_aborted_status = tas
    await scenario.manage(row.function)
    for lu, names, affected in (
        (scenario.disk, ("me", "other", "elsewhere", "idle"), True),
        (scenario.second, ("me", "other", "idle"), row.second),
    ):
        for name in names:
            expected: list[Asc] = []
            if affected and row.reset is not None:
                expected = [row.reset]
            elif affected and row.loss and name == "me":
                expected = [LOSS]
            elif affected and row.theirs and not tas and name in ("other", "elsewhere"):
                expected = [CLEARED]
            assert scenario.take_attentions(name, lu) == expected, (name, lu is scenario.disk)
    await scenario.finish()


@every_function
async def test_later_commands_wait_for_an_aborted_write(scenario, row):
    """The write cannot be stopped, but neither another path of the same host nor a host that took
    over may see it change the disk.
    """
    store = scenario.stores[0]
    assert scenario.target.manage(row.function, scenario.me, 0, 0) is {
        Function.QUERY_TASK: Response.FUNCTION_SUCCEEDED,
        Function.QUERY_TASK_SET: Response.FUNCTION_SUCCEEDED,
    }.get(row.function, Response.FUNCTION_COMPLETE)
    scenario.disk.attentions.pending.clear()
    reads = []
    for nexus in (scenario.me, scenario.idle):
        before = len(store.requests("read"))
        reads.append(start(scenario.disk_read(nexus)))
        assert isinstance(scenario.target.execute(task_for(nexus, TEST_UNIT_READY)), Result)
        elsewhere = task_for(nexus, "28 00 00000001 00 0001")
        reads.append(start(scenario.target.execute(elsewhere)))
        await settle()
        assert len(store.requests("read")) == before + 1
    await scenario.finish()
    assert [(await read).status for read in reads] == [Status.GOOD] * 4
    assert not scenario.disk.slow_path


@pytest.mark.parametrize("attribute", [TaskAttribute.ORDERED, TaskAttribute.HEAD_OF_QUEUE])
async def test_aborted_task_does_not_block_later_tasks(attribute):
    """After an abort, hosts send TEST UNIT READY and log out if it gets no response."""
    lu, store = make_slow_disk()
    me = make_nexus("me")
    write = task_for(me, WRITE, DATA, attribute)
    pending = start(execute(lu, write))
    waiting = start(execute(lu, task_for(me, TEST_UNIT_READY)))
    await settle()
    assert not waiting.done()
    lu.abort([write])
    await settle()
    assert waiting.done()
    assert not pending.done()
    assert isinstance(execute(lu, task_for(me, TEST_UNIT_READY)), Result)
    store.gate.set()
    await pending


@every_function
async def test_function_completes_if_there_are_no_tasks(scenario, row):
    """There is nothing to wait for. Only ABORT TASK reports that there is no such task."""
    await scenario.finish()
    expected = {Function.ABORT_TASK: Response.TASK_DOES_NOT_EXIST}
    response = scenario.target.manage(row.function, scenario.me, 0)
    assert response is expected.get(row.function, Response.FUNCTION_COMPLETE)
    assert scenario.take_attentions("other", scenario.disk) == ([row.reset] if row.reset else [])


@every_function
async def test_only_target_wide_functions_accept_an_unmapped_lun(scenario, row):
    response = await scenario.manage(row.function, lun=4 << 48)
    if row.second:  # target-wide functions ignore the LUN
        assert response is Response.FUNCTION_COMPLETE
    else:
        assert response is Response.INCORRECT_LOGICAL_UNIT_NUMBER
        assert not any(task.aborted for work in scenario.work.values() for task in work.tasks)
    await scenario.finish()


async def test_clear_aca_is_not_supported(scenario):
    assert await scenario.manage(Function.CLEAR_ACA) is Response.FUNCTION_NOT_SUPPORTED
    await scenario.finish()


# What survives a reset (SAM-6 clause 6.3.3, SPC-5 clause 5.14.1, SPC-2 clause 5.5.1)

PERSISTENT = State(
    {("me,i,0x400001370000", 1): 1, ("other,i,0x400001370000", 1): 2},
    Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, ("me,i,0x400001370000", 1)),
    generation=5,
)


@every_function
async def test_persistent_reservations_survive_every_function(row):
    """SPC-5 5.14.1: Persistent reservations survive every reset."""
    target, lu = TargetDevice("t"), make_disk(reservations=PERSISTENT)
    nexus = make_nexus("other")
    nexus.luns[0] = lu
    target.attach(nexus)
    target.manage(row.function, nexus, 0)
    assert lu.reservations == PERSISTENT


@every_function
@pytest.mark.parametrize("holder", ["me", "other", "elsewhere"])
async def test_a_reserve_is_released_by_resets(scenario, row, holder):
    """SPC-5 5.14.1: A RESERVE(6) or RESERVE(10) is released by a reset or a nexus loss."""
    nexus: Nexus = getattr(scenario, holder)
    scenario.disk.reserved_by = nexus
    await scenario.manage(row.function)
    released = row.reset is not None or (row.loss and holder == "me")
    assert scenario.disk.reserved_by is (None if released else nexus)
    await scenario.finish()


@every_function
@pytest.mark.parametrize("preventer", ["me", "other"])
async def test_removal_prevention_is_cleared_by_resets(scenario, row, preventer):
    nexus: Nexus = getattr(scenario, preventer)
    scenario.disk.prevented_by.add(nexus)
    await scenario.manage(row.function)
    released = row.reset is not None or (row.loss and preventer == "me")
    assert (nexus in scenario.disk.prevented_by) is not released
    await scenario.finish()


@every_function
async def test_resets_restore_the_default_mode_parameters(scenario, row):
    scenario.disk.mode.task_aborted_status = True
    await scenario.manage(row.function)
    assert scenario.disk.mode.task_aborted_status is (row.reset is None)
    await scenario.finish()


async def test_target_reset_skips_units_that_the_nexus_cannot_reach(scenario):
    private = make_disk()
    scenario.other.luns[7] = private
    scenario.target.luns_changed(scenario.other)
    private.attentions.pending.clear()
    await scenario.manage(Function.TARGET_WARM_RESET)
    assert scenario.take_attentions("other", private) == []
    await scenario.finish()


async def test_disk_at_two_luns_gets_one_unit_attention(scenario):
    """Unit attentions and task set belong to the logical unit, not to the LUN."""
    scenario.me.luns[9] = scenario.disk
    scenario.target.luns_changed(scenario.me)
    scenario.disk.attentions.pending.clear()
    assert await scenario.manage(Function.LOGICAL_UNIT_RESET, lun=9 << 48) is (
        Response.FUNCTION_COMPLETE
    )
    assert all(task.aborted for task in scenario.work["me", 0].tasks)
    assert scenario.take_attentions("me", scenario.disk) == [LU_RESET]
    await scenario.finish()


# ABORT TASK and the queries, one task at a time


@pytest.mark.parametrize("tag", [4, 8, 77])  # tags of other nexuses, and an unused tag
async def test_abort_task_with_an_unknown_tag_aborts_nothing(scenario, tag):
    assert await scenario.manage(Function.ABORT_TASK, tag=tag) is Response.TASK_DOES_NOT_EXIST
    assert not any(task.aborted for work in scenario.work.values() for task in work.tasks)
    await scenario.finish()


async def test_abort_task_does_not_find_a_task_on_another_lun(scenario):
    assert await scenario.manage(Function.ABORT_TASK, lun=LUN_1) is Response.TASK_DOES_NOT_EXIST
    await scenario.finish()


async def test_abort_task_of_a_task_in_transfer_completes_immediately(scenario):
    response = scenario.target.manage(Function.ABORT_TASK, scenario.me, 0, 1)
    assert response is Response.FUNCTION_COMPLETE
    assert scenario.work["me", 0].notified
    await scenario.finish()


@pytest.mark.parametrize(
    ("tag", "response"),
    [
        (0, Response.FUNCTION_SUCCEEDED),
        (1, Response.FUNCTION_SUCCEEDED),
        (2, Response.FUNCTION_COMPLETE),  # at LUN 1
        (4, Response.FUNCTION_COMPLETE),  # another nexus's tag
    ],
)
async def test_query_task_finds_only_the_tasks_of_its_nexus_and_lun(scenario, tag, response):
    """SAM-6 7.8: QUERY TASK and QUERY TASK SET report whether tasks exist."""
    assert scenario.target.manage(Function.QUERY_TASK, scenario.me, 0, tag) is response
    await scenario.finish()


@pytest.mark.parametrize("query", [Function.QUERY_TASK, Function.QUERY_TASK_SET])
async def test_query_ignores_aborted_tasks(scenario, query):
    """An aborted task has left the task set, even if it is still running."""
    scenario.target.manage(Function.ABORT_TASK_SET, scenario.me, 0)
    assert scenario.target.manage(query, scenario.me, 0) is Response.FUNCTION_COMPLETE
    await scenario.finish()


async def test_query_async_event_reports_a_pending_unit_attention(scenario):
    """The query does not clear it (SAM-6 clause 7.10)."""
    scenario.disk.attentions.establish(scenario.me, LU_RESET)
    for _ in range(2):
        response = scenario.target.manage(Function.QUERY_ASYNC_EVENT, scenario.me, 0)
        assert response is Response.FUNCTION_SUCCEEDED
    response = scenario.target.manage(Function.QUERY_ASYNC_EVENT, scenario.me, LUN_1)
    assert response is Response.FUNCTION_COMPLETE
    assert scenario.take_attentions("me", scenario.disk) == [LU_RESET]
    await scenario.finish()


# Tasks that are aborted twice


@pytest.mark.parametrize("later", [Function.CLEAR_TASK_SET, Function.LOGICAL_UNIT_RESET])
@both_tas
async def test_task_aborted_by_its_own_nexus_never_gets_a_response(scenario, later, tas):
    """Nor does that nexus get COMMANDS CLEARED BY ANOTHER INITIATOR."""
    scenario.disk.mode.task_aborted_status = tas
    own = scenario.target.manage(Function.ABORT_TASK_SET, scenario.other, 0)
    await scenario.manage(later)
    assert (await scenario.work["other", 0].pending).status != Status.TASK_ABORTED
    assert not scenario.work["other", 0].executing.answer_aborted
    assert CLEARED not in scenario.take_attentions("other", scenario.disk)
    assert own is Response.FUNCTION_COMPLETE
    await scenario.finish()


async def test_task_cleared_by_another_nexus_keeps_its_task_aborted_status(scenario):
    scenario.disk.mode.task_aborted_status = True
    clearing = scenario.target.manage(Function.CLEAR_TASK_SET, scenario.me, 0)
    own = scenario.target.manage(Function.ABORT_TASK_SET, scenario.other, 0)
    scenario.open_gates()
    assert (await scenario.work["other", 0].pending).status == Status.TASK_ABORTED
    assert own is clearing is Response.FUNCTION_COMPLETE
    await scenario.finish()


async def test_commands_wait_for_the_stale_writes_of_a_lost_nexus(scenario):
    scenario.target.detach(scenario.other)
    read = start(scenario.disk_read(scenario.idle))
    await settle()
    assert not scenario.stores[0].requests("read")
    await scenario.finish()
    assert (await read).status == Status.GOOD


async def test_new_session_after_a_cold_reset_gets_a_power_on_attention(scenario):
    scenario.target.detach(scenario.other)
    scenario.target.attach(scenario.other)
    assert scenario.take_attentions("other", scenario.disk) == [LOSS]
    await scenario.manage(Function.TARGET_COLD_RESET)
    scenario.target.detach(scenario.other)
    scenario.target.attach(scenario.other)
    assert scenario.take_attentions("other", scenario.disk) == [FIRST]
    await scenario.finish()
