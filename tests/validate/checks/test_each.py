"""Each check fails on a target with the defects that the other files here define."""

import pytest

from pyiscsi_target.validate import CHECKS
from tests.support.frontends.validation import assert_fails
from tests.validate.checks import (
    test_arbitration,
    test_connection,
    test_data,
    test_device,
    test_identity,
    test_preemption,
    test_provisioning,
    test_registration,
    test_reservations,
    test_survival,
)

FILES = (
    *(test_arbitration, test_connection, test_data, test_device, test_identity),
    *(test_preemption, test_provisioning, test_registration, test_reservations, test_survival),
)
WRITING = test_data.BROKEN + test_provisioning.BROKEN
CASES = [
    pytest.param(case, id=f"{case[0]}-{number}", marks=[pytest.mark.exhaustive] * (number > 2))
    for file in FILES
    for number, case in enumerate(file.BROKEN)
]


@pytest.mark.slow
@pytest.mark.parametrize("breakage", CASES)
async def test_check_fails_on_a_broken_target(live, breaker, breakage):
    await assert_fails(live, breaker, breakage, allow_writes=breakage in WRITING)
    # A defect that crashes the server would fail the check for the wrong reason.
    assert not live.events("internal_error")


def test_every_check_can_fail():
    assert {check.id for check in CHECKS} - {"clean-up"} == {  # test_run.py breaks the cleanup
        check_id for file in FILES for check_id, _ in file.BROKEN
    }
