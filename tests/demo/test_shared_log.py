"""Complete records can be decoded, and nothing else can."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.demo.shared_log import Record


@pytest.mark.parametrize("block_size", [512, 4096])
@pytest.mark.parametrize("record", [Record(1, "A"), Record((1 << 64) - 1, "sixteen letters.")])
def test_a_record_fills_a_block(record, block_size):
    block = record.encode(block_size)
    assert len(block) == block_size
    assert Record.decode(block) == record


@given(st.integers(0, 511), st.integers(1, 255))
def test_a_wrong_byte_makes_a_record_invalid(position, change):
    block = bytearray(Record(7, "A").encode(512))
    block[position] ^= change
    assert Record.decode(bytes(block)) is None


def test_torn_block_is_not_a_record():
    first, second = (Record(number, "A").encode(512) for number in (1, 2))
    assert Record.decode(first[:256] + second[256:]) is None


@given(st.binary(min_size=512, max_size=512))
def test_other_blocks_are_not_records(block):
    assert Record.decode(block) is None
