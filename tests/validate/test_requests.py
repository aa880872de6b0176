"""The commands that checks send, byte by byte."""

import pytest

from pyiscsi_target.client import Result, Status
from pyiscsi_target.validate.requests import is_illegal_request

INVALID_FIELD = bytes.fromhex("7000050000000000000000002400")


@pytest.mark.parametrize(
    ("result", "illegal"),
    [
        (Result(Status.CHECK_CONDITION, raw_sense=INVALID_FIELD), True),
        (Result(Status.CHECK_CONDITION), False),
        (Result(Status.CHECK_CONDITION, raw_sense=b"\x70\0\x06" + bytes(15)), False),
        (Result(Status.RESERVATION_CONFLICT, raw_sense=INVALID_FIELD), False),
        (Result(Status.GOOD), False),
    ],
)
def test_illegal_request_needs_check_condition_and_its_sense_key(result, illegal):
    assert is_illegal_request(result) is illegal
