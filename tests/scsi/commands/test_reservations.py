"""PERSISTENT RESERVE IN and OUT: data, errors, and the order in which a change takes effect."""

import asyncio
import logging

import pytest

from pyiscsi_target.scsi import transport_ids
from pyiscsi_target.scsi.commands.table import commands_of
from pyiscsi_target.scsi.device_server import data_out_length, execute
from pyiscsi_target.scsi.reservations import (
    NOTHING,
    Reservation,
    ReservationsNotSaved,
    ReservationType,
    State,
)
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.task import Nexus, Result, Status, TaskAttribute
from tests.support.storage.logical_unit import (
    data_of,
    field_of,
    make_disk,
    make_nexus,
    make_slow_disk,
    must_retry,
    run,
    sense_of,
    settle,
    start,
    task_for,
)

NAMES = [f"iqn.2026-11.lab.example:{name}" for name in ("one", "two", "three")]
ONE, TWO, THREE = map(make_nexus, NAMES)
TWO_PATH_2 = make_nexus(NAMES[1], port=2)
KEY_1, KEY_2, KEY_3 = 0x4D736674_00000001, 0x22, 0x33
ALL_KEYS = {ONE.key: KEY_1, TWO.key: KEY_2, THREE.key: KEY_3}
WE_RO = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
WE_AR = ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS

REGISTER, RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT, IGNORE, MOVE = range(8)
WRITE = "2a 00 00000000 00 0001"
TEST_UNIT_READY = "00"
REPLACE = 8
INVALID_PARAMETER = (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_PARAMETER_LIST)
LENGTH_ERROR = (SenseKey.ILLEGAL_REQUEST, Asc.PARAMETER_LIST_LENGTH_ERROR)
SPEC_I_PT, ALL_TG_PT, APTPL = 0x08, 0x04, 0x01


def disk(state=NOTHING, *nexuses, store=None):
    lu = make_disk(reservations=state, reservation_store=store)
    lu.target_ports = (1, 2)
    for nexus in nexuses:
        lu.attentions.attach(nexus)
    return lu


def held(kind=WE_RO):
    return State(ALL_KEYS, Reservation(kind, ONE.key if kind is not WE_AR else None), 7)


def in_cdb(action, allocation_length=0x1000):
    return bytes((0x5E, action, 0, 0, 0, 0, 0)) + allocation_length.to_bytes(2) + b"\0"


def out_cdb(action, kind=0, length=24):
    return bytes((0x5F, action, kind, 0, 0)) + length.to_bytes(4) + b"\0"


def keys(key, action_key=0, flags=0):
    return key.to_bytes(8) + action_key.to_bytes(8) + bytes((0, 0, 0, 0, flags, 0, 0, 0))


def reserve_out(lu, nexus, action, parameters, kind=0):
    return run(lu, nexus, out_cdb(action, kind, len(parameters)), [parameters])


def listing(port_names):
    ids = b"".join(map(transport_ids.encode, port_names))
    return len(ids).to_bytes(4) + ids


# PERSISTENT RESERVE IN


def test_read_keys_lists_the_key_of_every_registration():
    lu = disk(State({**ALL_KEYS, TWO_PATH_2.key: KEY_2}, generation=7))
    expected = bytes.fromhex("00000007 00000020") + b"".join(
        key.to_bytes(8) for key in (KEY_1, KEY_2, KEY_3, KEY_2)
    )
    assert data_of(run(lu, TWO, in_cdb(0))) == expected
    assert data_of(run(disk(), TWO, in_cdb(0))) == bytes(8)


def test_read_reservation_reports_the_holders_key_and_the_type():
    assert data_of(run(disk(State(ALL_KEYS, generation=7)), TWO, in_cdb(1))).hex() == (
        "0000000700000000"
    )
    assert data_of(run(disk(held()), TWO, in_cdb(1))) == bytes.fromhex(
        "00000007 00000010 4d73667400000001 00000000 00 05 0000"
    )
    assert data_of(run(disk(held(WE_AR)), TWO, in_cdb(1))) == bytes.fromhex(
        "00000007 00000010 0000000000000000 00000000 00 07 0000"
    )


@pytest.mark.parametrize("aptpl", [False, True])
def test_report_capabilities_shows_whether_aptpl_is_active(aptpl):
    data = data_of(run(disk(State(aptpl=aptpl)), ONE, in_cdb(2)))
    assert data.hex() == "00089d" + ("b1" if aptpl else "b0") + "ea010000"


@pytest.mark.parametrize("kind", [WE_RO, WE_AR])
def test_read_full_status_describes_every_registration(kind):
    state = State({ONE.key: KEY_1, TWO_PATH_2.key: KEY_2}, held(kind).reservation, 7)
    data = data_of(run(disk(state), THREE, in_cdb(3)))
    holds = kind.to_bytes(1)
    first, second = (transport_ids.encode(nexus.initiator_port_name) for nexus in (ONE, TWO_PATH_2))
    body = KEY_1.to_bytes(8) + bytes(4) + b"\1" + holds + bytes.fromhex("00000000 0001")
    body += len(first).to_bytes(4) + first
    body += KEY_2.to_bytes(8) + bytes(4) + (b"\1" + holds if kind is WE_AR else bytes(2))
    body += bytes.fromhex("00000000 0002") + len(second).to_bytes(4) + second
    assert data == bytes.fromhex("00000007") + len(body).to_bytes(4) + body


@pytest.mark.parametrize("action", range(4))
def test_responses_are_truncated_to_the_allocation_length(action):
    lu = disk(held())
    complete = data_of(run(lu, ONE, in_cdb(action)))
    for length in (0, 1, 7, 8, 9, len(complete) - 1, len(complete), len(complete) + 1):
        assert data_of(run(lu, ONE, in_cdb(action, length))) == complete[:length]


# PERSISTENT RESERVE OUT


def test_register_reserve_preempt_release_and_clear_update_the_state():
    lu = disk()
    assert reserve_out(lu, ONE, REGISTER, keys(0, KEY_1, APTPL)).status == Status.GOOD
    assert reserve_out(lu, TWO, IGNORE, keys(0, KEY_2)).status == Status.GOOD
    assert reserve_out(lu, ONE, RESERVE, keys(KEY_1), WE_RO).status == Status.GOOD
    assert lu.reservations == State(
        {ONE.key: KEY_1, TWO.key: KEY_2}, Reservation(WE_RO, ONE.key), 2, aptpl=False
    )
    assert reserve_out(lu, TWO, PREEMPT, keys(KEY_2, KEY_1), WE_RO).status == Status.GOOD
    assert lu.reservations.is_holder(TWO.key)
    assert reserve_out(lu, ONE, RELEASE, keys(KEY_1), WE_RO).status == Status.RESERVATION_CONFLICT
    assert reserve_out(lu, TWO, RELEASE, keys(KEY_2), WE_RO).status == Status.GOOD
    assert reserve_out(lu, TWO, CLEAR, keys(KEY_2)).status == Status.GOOD
    assert lu.reservations == State(generation=4)


def test_each_change_is_logged_with_its_initiator(caplog):
    caplog.set_level(logging.INFO)
    lu, a, b = disk(), ONE.initiator_name, TWO.initiator_name
    reserve_out(lu, ONE, REGISTER, keys(0, KEY_1))
    reserve_out(lu, TWO, IGNORE, keys(0, KEY_2))
    for _ in range(2):  # the second one changes nothing
        reserve_out(lu, ONE, RESERVE, keys(KEY_1), WE_RO)
    reserve_out(lu, TWO, PREEMPT, keys(KEY_2, KEY_1), WE_RO)
    reserve_out(lu, TWO, RELEASE, keys(KEY_2), WE_RO)
    reserve_out(lu, TWO, REGISTER, keys(KEY_2))
    fields = [record.__dict__["event_fields"] for record in caplog.records]
    assert [(it["action"], it["by"], it["removed"], it["holder"]) for it in fields] == [
        ("register", a, None, None),
        ("register", b, None, None),
        ("reserve", a, None, a),
        ("preempt", b, a, b),
        ("release", b, None, None),
        ("unregister", b, None, None),
    ]


def test_all_tg_pt_registers_on_every_target_port():
    lu = disk()
    reserve_out(lu, TWO, REGISTER, keys(0, KEY_2, ALL_TG_PT))
    assert lu.reservations.registrations == {TWO.key: KEY_2, TWO_PATH_2.key: KEY_2}


def test_spec_i_pt_registers_the_listed_initiator_ports():
    lu = disk()
    ports = listing([TWO.initiator_port_name, THREE.initiator_port_name, TWO.initiator_port_name])
    assert reserve_out(lu, ONE, REGISTER, keys(0, KEY_1, SPEC_I_PT) + ports).status == Status.GOOD
    assert lu.reservations.registrations == dict.fromkeys(ALL_KEYS, KEY_1)


@pytest.mark.parametrize("known_by", ["session", "registration"])
def test_device_transport_id_registers_the_known_ports_of_the_initiator(known_by):
    lu = disk(State({(TWO.key[0], 3): KEY_2}) if known_by == "registration" else NOTHING)
    if known_by == "session":
        lu.attentions.attach(TWO)
    name = NAMES[1].encode().ljust(40, b"\0")
    device = b"\x05\0" + len(name).to_bytes(2) + name
    listed = len(device).to_bytes(4) + device
    result = reserve_out(lu, ONE, REGISTER, keys(0, KEY_1, SPEC_I_PT | ALL_TG_PT) + listed)
    assert result.status == Status.GOOD
    assert {TWO.key, TWO_PATH_2.key} < set(lu.reservations.registrations)
    result = reserve_out(disk(), ONE, REGISTER, keys(0, KEY_1, SPEC_I_PT) + listed)
    assert sense_of(result) == INVALID_PARAMETER
    assert field_of(result) == (32, 7, False)


def move(port, name, flags=0, key=KEY_1, action_key=0x77):
    head = key.to_bytes(8) + action_key.to_bytes(8) + bytes((0, flags)) + port.to_bytes(2)
    return head + listing([name])


def test_register_and_move_transfers_the_reservation():
    lu = disk(held())
    parameters = move(2, THREE.initiator_port_name, flags=0x03)
    assert reserve_out(lu, ONE, MOVE, parameters).status == Status.GOOD
    destination = (THREE.initiator_port_name, 2)
    assert lu.reservations == State(
        {TWO.key: KEY_2, THREE.key: KEY_3, destination: 0x77},
        Reservation(WE_RO, destination),
        8,
        aptpl=True,
    )


@pytest.mark.parametrize("length", [0, 8, 23, 25, 1 << 15, 0xFFFF_FFFF])
@pytest.mark.parametrize("action", [RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT, IGNORE])
def test_parameter_list_length_other_than_24_is_rejected(action, length):
    lu = disk(held())
    cdb = out_cdb(action, WE_RO, length)
    assert sense_of(run(lu, ONE, cdb, [bytes(32)])) == LENGTH_ERROR
    assert lu.reservations == held()


@pytest.mark.parametrize("action", [REGISTER, MOVE])
@pytest.mark.parametrize("length", [0, 23, (32 << 10) + 1])
def test_variable_parameter_list_length_is_range_checked(action, length):
    assert sense_of(run(disk(), ONE, out_cdb(action, 0, length), [bytes(length)])) == LENGTH_ERROR


PORTS = listing([TWO.initiator_port_name])


@pytest.mark.parametrize(
    ("action", "parameters"),
    [
        (REGISTER, keys(0, KEY_1) + bytes(4)),
        (REGISTER, keys(0, KEY_1, SPEC_I_PT)),
        (REGISTER, keys(0, KEY_1, SPEC_I_PT) + PORTS[:3]),
        (REGISTER, keys(0, KEY_1, SPEC_I_PT) + PORTS[:-4]),
        (REGISTER, keys(0, KEY_1, SPEC_I_PT) + PORTS + bytes(4)),
        (MOVE, move(1, TWO.initiator_port_name)[:-4]),
        (MOVE, move(1, TWO.initiator_port_name) + bytes(4)),
    ],
)
def test_inconsistent_lengths_in_the_parameter_list_are_rejected(action, parameters):
    lu = disk(held())
    assert sense_of(reserve_out(lu, ONE, action, parameters)) == LENGTH_ERROR
    assert lu.reservations == held()


def test_parameter_list_shorter_than_the_cdb_length_is_rejected():
    result = run(disk(), ONE, out_cdb(REGISTER), [keys(0, KEY_1)[:20]])
    assert sense_of(result) == LENGTH_ERROR


def test_truncated_transport_id_is_rejected():
    complete = transport_ids.encode(TWO.initiator_port_name)
    for rest in (complete[:2], complete[:-4]):
        ids = complete + rest
        listed = len(ids).to_bytes(4) + ids
        result = reserve_out(disk(), ONE, REGISTER, keys(0, KEY_1, SPEC_I_PT) + listed)
        assert sense_of(result) == INVALID_PARAMETER


def test_move_to_two_destinations_is_rejected():
    parameters = move(1, TWO.initiator_port_name)[:20]
    parameters += listing([TWO.initiator_port_name, THREE.initiator_port_name])
    result = reserve_out(disk(held()), ONE, MOVE, parameters)
    assert (sense_of(result), field_of(result)) == (INVALID_PARAMETER, (20, 7, False))


def test_move_to_an_initiator_with_two_ports_is_rejected():
    other = Nexus(NAMES[1], f"{NAMES[1]},i,0x400001370001", "t", 1, {})
    lu = disk(held(), TWO, other)
    name = NAMES[1].encode().ljust(40, b"\0")
    device = b"\x05\0" + len(name).to_bytes(2) + name
    parameters = move(1, TWO.initiator_port_name)[:20] + len(device).to_bytes(4) + device
    result = reserve_out(lu, ONE, MOVE, parameters)
    assert (sense_of(result), field_of(result)) == (INVALID_PARAMETER, (24, 7, False))


@pytest.mark.parametrize("action", [RESERVE, RELEASE, CLEAR, PREEMPT, IGNORE])
def test_only_register_may_specify_initiator_ports(action):
    result = reserve_out(disk(held()), ONE, action, keys(KEY_1, KEY_2, SPEC_I_PT), WE_RO)
    assert (sense_of(result), field_of(result)) == (INVALID_PARAMETER, (20, 3, False))


def test_unknown_scope_is_rejected():
    result = reserve_out(disk(State(ALL_KEYS)), ONE, RESERVE, keys(KEY_1), 0x15)
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    assert field_of(result) == (2, 7, True)


def test_data_out_length_is_the_parameter_list_length():
    lu = disk()
    assert data_out_length(lu, task_for(ONE, out_cdb(REGISTER, 0, 24))) == 24
    assert data_out_length(lu, task_for(ONE, out_cdb(REGISTER, 0, 200))) == 200


# The effects of a change, and their order


class Store:
    """A reservation store that records each state, waits for `gate`, and fails if `failing`."""

    def __init__(self, failing=False):
        self.gate = asyncio.Event()
        self.failing = failing
        self.saved: list[tuple[str, State]] = []

    async def save(self, name, state):
        self.saved.append((name, state))
        await self.gate.wait()
        if self.failing:
            raise ReservationsNotSaved("no space left")


def preempt(nexus=TWO, attribute=TaskAttribute.SIMPLE):
    return task_for(nexus, out_cdb(PREEMPT_AND_ABORT, WE_RO), [keys(KEY_2, KEY_1)], attribute)


async def test_change_takes_effect_only_after_it_is_saved():
    store = Store()
    lu = disk(held(), ONE, TWO, THREE, store=store)
    pending = start(execute(lu, preempt()))
    await settle()
    [(name, after)] = store.saved
    assert name == lu.name
    assert lu.reservations == held()
    assert not lu.attentions.pending
    assert not pending.done()
    store.gate.set()
    assert (await pending).status == Status.GOOD
    assert lu.reservations == after
    assert lu.attentions.pending == {ONE: [Asc.REGISTRATIONS_PREEMPTED]}


async def test_change_that_cannot_be_saved_has_no_effect(caplog):
    store = Store(failing=True)
    store.gate.set()
    lu = disk(held(), ONE, TWO, THREE, store=store)
    result = await start(execute(lu, preempt()))
    assert sense_of(result) == (SenseKey.HARDWARE_ERROR, Asc.INTERNAL_TARGET_FAILURE)
    assert lu.reservations == held()
    assert not lu.attentions.pending
    (record,) = caplog.records
    assert "no space left" in str(record.__dict__["event_fields"]["reason"])
    store.failing = False
    assert (await start(execute(lu, preempt()))).status == Status.GOOD


async def test_concurrent_changes_are_serialized():
    store = Store()
    lu = disk(store=store)
    register = [
        start(execute(lu, task_for(nexus, out_cdb(REGISTER), [keys(0, key)])))
        for nexus, key in ((ONE, KEY_1), (TWO, KEY_2))
    ]
    await settle()
    assert len(store.saved) == 1
    store.gate.set()
    await asyncio.gather(*register)
    assert lu.reservations == State({ONE.key: KEY_1, TWO.key: KEY_2}, generation=2)
    assert store.saved[-1][1] == lu.reservations


async def test_request_that_changes_nothing_is_not_saved():
    store = Store()
    lu = disk(held(), store=store)
    task = task_for(ONE, out_cdb(RESERVE, WE_RO), [keys(KEY_1)])
    assert (await start(execute(lu, task))).status == Status.GOOD
    assert not store.saved


@pytest.mark.parametrize(
    ("action", "parameters", "attentions"),
    [
        (CLEAR, keys(KEY_1), dict.fromkeys((TWO, THREE), Asc.RESERVATIONS_PREEMPTED)),
        (RELEASE, keys(KEY_1), dict.fromkeys((TWO, THREE), Asc.RESERVATIONS_RELEASED)),
        (REGISTER, keys(KEY_1, 0), dict.fromkeys((TWO, THREE), Asc.RESERVATIONS_RELEASED)),
        (PREEMPT, keys(KEY_1, KEY_2), {TWO: Asc.REGISTRATIONS_PREEMPTED}),
    ],
)
def test_affected_registrants_get_a_unit_attention(action, parameters, attentions):
    unregistered = make_nexus("iqn.2026-11.lab.example:stranger")
    lu = disk(held(), ONE, TWO, THREE, unregistered)
    assert reserve_out(lu, ONE, action, parameters, WE_RO).status == Status.GOOD
    assert lu.attentions.pending == {nexus: [asc] for nexus, asc in attentions.items()}
    for nexus, asc in attentions.items():
        assert sense_of(run(lu, nexus, TEST_UNIT_READY)) == (SenseKey.UNIT_ATTENTION, asc)


async def test_preempt_and_abort_completes_after_the_aborted_tasks_end():
    lu, medium = make_slow_disk(held())
    for nexus in (ONE, TWO, THREE):
        lu.attentions.attach(nexus)
    lu.prevented_by = {ONE, TWO}
    fenced, kept, transferring = (
        task_for(nexus, WRITE, [bytes(512)], tag=tag) for tag, nexus in enumerate((ONE, THREE, ONE))
    )
    lu.tasks.enter(transferring, executing=False)
    writing, other = start(execute(lu, fenced)), start(execute(lu, kept))
    await settle()
    pending = start(execute(lu, preempt(attribute=TaskAttribute.HEAD_OF_QUEUE)))
    await settle()
    assert (fenced.aborted, transferring.aborted, kept.aborted) == (True, True, False)
    assert transferring not in lu.tasks.unfinished
    assert lu.prevented_by == {TWO}
    assert not pending.done()
    medium.gate.set()
    assert (await pending).status == Status.GOOD
    assert writing.done()
    assert (await other).status == Status.GOOD
    assert not lu.tasks.unfinished


async def test_purge_removes_the_registration_and_aborts_its_tasks():
    """A purge fences a connected initiator, and overlapping commands wait for its last write."""
    lu, medium = make_slow_disk(held())
    for nexus in (ONE, TWO):
        lu.attentions.attach(nexus)
    writing = start(execute(lu, task_for(ONE, WRITE, [bytes(512)])))
    await settle()
    assert await lu.purge_registrations(NAMES[0]) == held()
    reading = start(execute(lu, task_for(THREE, "28 00 00000000 00 0001")))
    await settle()
    assert not medium.requests("read")
    medium.gate.set()
    await reading
    assert writing.done()
    assert lu.reservations == State({TWO.key: KEY_2, THREE.key: KEY_3}, None, 8)
    assert lu.attentions.pending == {
        ONE: [Asc.REGISTRATIONS_PREEMPTED],
        TWO: [Asc.RESERVATIONS_RELEASED],
    }
    assert await lu.purge_registrations(NAMES[0]) == lu.reservations


async def test_purge_that_cannot_be_saved_has_no_effect():
    store = Store(failing=True)
    store.gate.set()
    lu = disk(held(), ONE, store=store)
    with pytest.raises(ReservationsNotSaved):
        await lu.purge_registrations(NAMES[0])
    assert lu.reservations == held()
    assert not lu.attentions.pending


def test_lost_reservation_blocks_commands_until_it_is_replaced():
    """SPC-4 clause 5.13.5.3.2: only the commands of clause 5.13.5.2 and MODE SENSE are allowed."""
    lu = disk(State(lost=True))
    lost = (SenseKey.DATA_PROTECT, Asc.PERSISTENT_RESERVATION_INFORMATION_LOST)
    passing = set()
    for row in commands_of(lu).values():
        cdb = bytes((row.opcode, row.service_action or 0)).ljust(row.length, b"\0")
        result = run(lu, ONE, cdb)
        if result.status != Status.CHECK_CONDITION or sense_of(result) != lost:
            passing.add(row.name)
    assert passing == {
        "INQUIRY",
        "LOG SENSE",
        "MODE SENSE(6)",
        "MODE SENSE(10)",
        "PERSISTENT RESERVE OUT, REPLACE LOST RESERVATION",
        "REPORT LUNS",
        "REQUEST SENSE",
    }
    assert reserve_out(lu, ONE, REPLACE, keys(0, KEY_1, APTPL), WE_RO).status == Status.GOOD
    assert lu.reservations == State({ONE.key: KEY_1}, Reservation(WE_RO, ONE.key), 0, True)
    assert run(lu, TWO, TEST_UNIT_READY).status == Status.GOOD
    assert run(lu, TWO, WRITE, [bytes(512)]).status == Status.RESERVATION_CONFLICT


def plain_preempt(attribute=TaskAttribute.SIMPLE):
    return task_for(TWO, out_cdb(PREEMPT, WE_RO), [keys(KEY_2, KEY_1)], attribute)


async def test_preempt_waits_for_running_writes_of_the_preempted_nexus():
    """SPC-5 5.14.11.4: After GOOD for a PREEMPT, no write of a preempted nexus reaches the disk."""
    lu, medium = make_slow_disk(held())
    task = task_for(ONE, WRITE, [bytes(512)])
    writing = start(execute(lu, task))
    reading = start(execute(lu, task_for(ONE, "28 00 00000000 00 0001")))
    await settle()
    pending = start(execute(lu, plain_preempt()))
    await settle()
    assert not pending.done()
    assert not task.aborted
    assert run(lu, ONE, WRITE, [bytes(512)]).status == Status.RESERVATION_CONFLICT
    medium.gate.set()
    assert (await writing).status == Status.GOOD
    assert (await pending).status == Status.GOOD
    assert (await reading).status == Status.GOOD


async def test_preempt_does_not_wait_for_commands_that_stay_allowed():
    lu, medium = make_slow_disk(held())
    working = [start(execute(lu, task_for(nexus, WRITE, [bytes(512)]))) for nexus in (TWO, THREE)]
    reading = start(execute(lu, task_for(ONE, "28 00 00000000 00 0001")))
    await settle()
    assert (await start(execute(lu, plain_preempt()))).status == Status.GOOD
    medium.gate.set()
    await asyncio.gather(*working, reading)


async def test_preempt_does_not_wait_for_writes_that_have_not_started():
    """This covers a write that is still receiving data and one that is queued."""
    lu, medium = make_slow_disk(held())
    transferring = task_for(ONE, WRITE)
    lu.tasks.enter(transferring, executing=False)
    ordered = task_for(ONE, WRITE, [bytes(512)], TaskAttribute.ORDERED)
    waiting = [start(execute(lu, ordered))]
    store = Store()
    lu._reservation_store = store
    pending = start(execute(lu, plain_preempt(TaskAttribute.HEAD_OF_QUEUE)))
    await settle()
    behind = task_for(ONE, WRITE, [bytes(512)])
    waiting.append(start(execute(lu, behind)))
    store.gate.set()  # before that write has started
    assert (await pending).status == Status.GOOD
    lu.tasks.finish(transferring)
    for write in waiting:
        assert (await write).status == Status.RESERVATION_CONFLICT
    assert not medium.log


async def test_reserve_waits_for_running_writes_of_unregistered_nexuses():
    lu, medium = make_slow_disk(State({TWO.key: KEY_2}))
    writing = start(execute(lu, task_for(ONE, WRITE, [bytes(512)])))
    await settle()
    reserve = task_for(TWO, out_cdb(RESERVE, WE_RO), [keys(KEY_2)])
    pending = start(execute(lu, reserve))
    await settle()
    assert not pending.done()
    medium.gate.set()
    assert (await pending).status == Status.GOOD
    assert writing.done()


async def test_queued_request_that_is_aborted_is_not_executed():
    store = Store()
    lu = disk(held(), store=store)
    first = start(execute(lu, preempt()))
    second_task = task_for(ONE, out_cdb(CLEAR), [keys(KEY_1)])
    second = start(execute(lu, second_task))
    await settle()
    store.gate.set()
    assert (await first).status == Status.GOOD
    await second
    assert second_task.aborted
    assert lu.reservations.is_holder(TWO.key)


async def test_reserve_6_must_be_retried_while_a_registration_is_being_saved():
    store = Store()
    lu = disk(store=store)
    pending = start(execute(lu, task_for(ONE, out_cdb(REGISTER), [keys(0, KEY_1)])))
    await settle()
    busy = execute(lu, task_for(TWO, "16"))
    assert isinstance(busy, Result)
    assert must_retry(busy)
    store.gate.set()
    assert (await pending).status == Status.GOOD


async def test_earlier_reserve_6_makes_a_pending_registration_conflict():
    lu = disk()
    pending = execute(lu, task_for(ONE, out_cdb(REGISTER), [keys(0, KEY_1)]))
    run_now = execute(lu, task_for(TWO, "16"))
    assert isinstance(run_now, Result)
    assert run_now.status == Status.GOOD
    assert (await start(pending)).status == Status.RESERVATION_CONFLICT
    assert lu.reservations == NOTHING


def test_registrations_survive_session_loss_and_reset():
    lu = disk(held(), ONE, TWO)
    lu.detach(ONE)
    lu.reset(Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED)
    assert lu.reservations == held()
    again = make_nexus(NAMES[0])
    assert run(lu, again, WRITE, [bytes(512)]).status == Status.GOOD
