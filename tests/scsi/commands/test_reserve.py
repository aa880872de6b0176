"""RESERVE and RELEASE between two nexuses (SPC-2)."""

from itertools import product

import pytest

from pyiscsi_target.scsi.device_server import data_out_length
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.task import Result, Status
from tests.support.storage.logical_unit import data_of, make_disk, make_nexus, run, task_for

ONE, TWO, THREE = make_nexus("one"), make_nexus("two"), make_nexus("three")
RESERVE = {6: "16", 10: "56"}
RELEASE = {6: "17", 10: "57"}
COMPATIBLE = ["16", "17", "56", "57"]
PERSISTENT = ["5e 00 00 00 00 00 00 00ff", "5e 02 00 00 00 00 00 00ff", "5f 01 05 00 00 00000018"]


@pytest.mark.parametrize("size", [6, 10])
def test_reserve_excludes_other_nexuses_until_its_holder_releases_it(size):
    lu = make_disk()
    assert run(lu, ONE, RESERVE[size]).status == Status.GOOD
    assert run(lu, ONE, RESERVE[size]).status == Status.GOOD
    assert run(lu, TWO, RESERVE[size]).status == Status.RESERVATION_CONFLICT
    assert run(lu, TWO, RELEASE[size]).status == Status.GOOD
    assert lu.reserved_by is ONE
    assert run(lu, ONE, RELEASE[size]).status == Status.GOOD
    assert run(lu, TWO, RESERVE[size]).status == Status.GOOD
    assert lu.reserved_by is TWO


# What another nexus may do under RESERVE (SPC-2), and under the persistent reservations WRITE
# EXCLUSIVE and EXCLUSIVE ACCESS (SPC-5 table 71, SBC-4 table 15)
ACCESS = (
    ("TEST UNIT READY", "00", False, True, True),
    ("REQUEST SENSE", "03 00 00 00 ff", True, True, True),
    ("INQUIRY", "12 00 00 00ff", True, True, True),
    ("REPORT LUNS", "a0 00 00 000000 000000ff", True, True, True),
    ("LOG SENSE", "4d 00 40 00 00 0000 00ff", True, True, True),
    ("READ CAPACITY(10)", "25", True, True, True),
    ("READ CAPACITY(16)", "9e10 0000000000000000 00000020", True, True, True),
    ("REPORT SUPPORTED OPERATION CODES", "a30c 00 00 0000 000000ff", True, True, True),
    ("PERSISTENT RESERVE IN", PERSISTENT[0], False, True, True),
    ("PREVENT ALLOW, allow", "1e 00 00 00 00", True, True, True),
    ("START STOP UNIT, start", "1b 00 00 00 01", True, True, True),
    ("READ(10)", "28 00 00000000 00 0001", False, True, False),
    ("READ(16)", "88 00 0000000000000000 00000001", False, True, False),
    ("VERIFY(10)", "2f 00 00000000 00 0001", False, True, False),
    ("PRE-FETCH(10)", "34 00 00000000 00 0001", False, True, False),
    ("GET LBA STATUS", "9e12 0000000000000000 000000ff", False, True, False),
    ("MODE SENSE(6)", "1a 00 3f 00 ff", False, True, False),
    ("MODE SENSE(6), control page", "1a 00 0a 00 ff", False, True, False),
    ("MODE SENSE(10), control page", "5a 00 0a 00 000000 00ff", False, True, False),
    # A deviation, because a host that cannot read this page never flushes
    ("MODE SENSE(6), caching page", "1a 00 08 00 ff", True, True, True),
    ("MODE SENSE(10), changeable caching page", "5a 00 48 00 000000 00ff", True, True, True),
    ("RECEIVE DIAGNOSTIC RESULTS", "1c 01 00 00ff", False, True, False),
    ("WRITE(10)", "2a 00 00000000 00 0000", False, False, False),
    ("WRITE(16)", "8a 00 0000000000000000 00000000", False, False, False),
    ("UNMAP", "42 00 00000000 00 0000", False, False, False),
    ("SYNCHRONIZE CACHE(10)", "35", False, False, False),
    ("MODE SELECT(6)", "15 10 00 00 00", False, False, False),
    ("SEND DIAGNOSTIC", "1d 04", False, False, False),
    ("PREVENT ALLOW, prevent", "1e 00 00 00 01", False, False, False),
    ("START STOP UNIT, stop", "1b 00 00 00 00", False, False, False),
)


def test_reserve_allows_other_nexuses_only_the_listed_commands():
    more = (("RELEASE(6)", "17", True), ("RESERVE(10)", "56", False))
    for name, cdb, passes in (*(row[:3] for row in ACCESS), *more):
        lu = make_disk()
        run(lu, ONE, "16")
        expected = Status.GOOD if passes else Status.RESERVATION_CONFLICT
        assert run(lu, TWO, cdb).status == expected, name
        assert cdb in PERSISTENT or run(lu, ONE, cdb).status == Status.GOOD, name


def test_reserve_is_released_when_its_nexus_detaches():
    lu = make_disk()
    run(lu, ONE, "16")
    lu.detach(TWO)
    assert lu.reserved_by is ONE
    lu.detach(ONE)
    assert len(data_of(run(lu, TWO, "28 00 00000000 00 0001"))) == 512


# Interaction with persistent reservations (SPC-2 clause 5.5.1, SPC-5 clause 5.14.3)


@pytest.mark.parametrize("cdb", PERSISTENT)
def test_persistent_reserve_commands_conflict_with_any_reserve(cdb):
    lu = make_disk()
    run(lu, ONE, "16")
    for nexus in (ONE, TWO):
        assert run(lu, nexus, cdb, [bytes(24)]).status == Status.RESERVATION_CONFLICT
        task = task_for(nexus, cdb)
        rejection = data_out_length(lu, task)
        assert isinstance(rejection, Result)
        assert rejection.status == Status.RESERVATION_CONFLICT
    run(lu, ONE, "17")
    assert run(lu, TWO, PERSISTENT[0]).status == Status.GOOD


@pytest.mark.parametrize("cdb", COMPATIBLE)
def test_reserve_and_release_conflict_with_a_registration(cdb):
    lu = make_disk(reservations=State({ONE.key: 1}))
    for nexus in (ONE, TWO):
        assert run(lu, nexus, cdb).status == Status.RESERVATION_CONFLICT
    assert run(lu, TWO, "2a 00 00000000 00 0001", [bytes(512)]).status == Status.GOOD


@pytest.mark.parametrize("kind", ReservationType)
@pytest.mark.parametrize("cdb", COMPATIBLE)
def test_reserve_and_release_are_no_ops_for_nexuses_with_full_access(cdb, kind):
    holder = None if kind in (7, 8) else ONE.key
    state = State({ONE.key: 1, TWO.key: 2}, Reservation(kind, holder))
    lu = make_disk(reservations=state)
    statuses = [run(lu, nexus, cdb).status for nexus in (ONE, TWO, THREE)]
    registrant = Status.GOOD if kind >= 5 else Status.RESERVATION_CONFLICT
    assert statuses == [Status.GOOD, registrant, Status.RESERVATION_CONFLICT]
    assert lu.reserved_by is None
    assert lu.reservations == state


def test_persistent_reservation_allows_only_the_listed_commands():
    for (name, cdb, _, write_exclusive, exclusive_access), kind in product(ACCESS, ReservationType):
        passes = exclusive_access if "EXCLUSIVE_ACCESS" in kind.name else write_exclusive
        holder = None if kind in (7, 8) else ONE.key
        lu = make_disk(reservations=State({ONE.key: 1, TWO.key: 2}, Reservation(kind, holder)))
        for nexus, allowed in ((ONE, True), (TWO, passes or kind >= 5), (THREE, passes)):
            expected = Status.GOOD if allowed else Status.RESERVATION_CONFLICT
            assert run(lu, nexus, cdb).status == expected, (name, kind)
