"""Finding nonzero bytes and differences in buffers, including at chunk boundaries."""

import pytest

from pyiscsi_target.storage.base import Buffer
from pyiscsi_target.storage.blocks.buffers import (
    all_zero,
    fill_zeroes,
    first_nonzero,
    same,
    slice_buffers,
)

EDGES = [0, 1, 65535, 65536, 131071, 131072, 140000]
LENGTH = 140001


@pytest.mark.parametrize("at", EDGES)
def test_single_nonzero_byte_is_found(at):
    data = bytearray(LENGTH)
    assert first_nonzero(memoryview(data)) is None
    assert all_zero((data, data))
    data[at] = 1
    data[-1] |= 2
    assert first_nonzero(memoryview(data)) == at
    assert not all_zero((bytes(9), data))


@pytest.mark.parametrize("at", EDGES)
def test_single_differing_byte_is_found(at):
    left, right = bytearray(b"x" * LENGTH), bytearray(b"x" * LENGTH)
    assert same(memoryview(left), memoryview(right))
    right[at] = 0
    assert not same(memoryview(left), memoryview(right))


def test_fill_zeroes_clears_only_the_given_view():
    into = memoryview(bytearray(b"x" * 150_000))
    fill_zeroes(into[1:])
    assert bytes(into) == b"x" + bytes(149_999)


def test_slices_can_span_several_buffers():
    data: list[Buffer] = [b"abc", bytearray(b"de"), memoryview(b"fgh")]
    for start in range(8):
        for length in range(1, 9 - start):
            joined = b"".join(bytes(part) for part in slice_buffers(data, start, length))
            assert joined == b"abcdefgh"[start : start + length]
