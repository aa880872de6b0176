"""On ext4, a large inline write reaches the kernel in pieces, and still acts as one write."""

import os
from contextlib import ExitStack, asynccontextmanager
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.engine import inline
from pyiscsi_target.storage.file.engine.flushes import DirtyData
from pyiscsi_target.storage.file.engine.inline import PIECE_BYTES
from tests.support.storage.cold_file import PAGE, SIZE, cold_file
from tests.support.storage.images import MIB
from tests.support.storage.submitted import submitted
from tests.support.system.small_file_system import fill_up, frozen, small_file_system

DATA = os.urandom(3 * PIECE_BYTES)


@pytest.fixture(autouse=True)
def _recent_kernel(monkeypatch, fast_drive):
    monkeypatch.setattr(inline, "linux_version", lambda: (6, 16))


@pytest.fixture
def kernel(monkeypatch):
    """Lists each `pwritev` as (offset, length) in `calls`, and then runs `after_call`."""
    kernel = SimpleNamespace(calls=[], after_call=lambda: None, max_bytes=SIZE)
    pwritev = os.pwritev

    def write(fd, buffers, offset_bytes):
        count = pwritev(fd, [b"".join(buffers)[: kernel.max_bytes]], offset_bytes)
        kernel.calls.append((offset_bytes, count))
        kernel.after_call()
        return count

    monkeypatch.setattr(os, "pwritev", write)
    return kernel


@asynccontextmanager
async def file_on(directory, kind="ext4"):
    with small_file_system(directory, kind) as mounted:
        file = cold_file(mounted)
        try:
            yield file, mounted
        finally:
            await file.close()


def content_after(offset_bytes, data):
    return (b"a" * offset_bytes + data).ljust(SIZE, b"a")


_EDGES = st.builds(
    lambda pieces, more_bytes: max(0, pieces * PIECE_BYTES + more_bytes),
    st.integers(0, 3),
    st.sampled_from([-512, -1, 0, 1, 512, PAGE]),
)


@given(offset_bytes=_EDGES, cuts=st.lists(_EDGES, min_size=1, max_size=6))
def test_pieces_have_all_data_and_end_only_at_multiples_of_their_size(offset_bytes, cuts):
    data = [DATA[start:end] for start, end in pairwise([0, *sorted(cuts)])]
    end_bytes = offset_bytes + sum(map(len, data))
    edges = sorted({offset_bytes, end_bytes, *range(0, end_bytes, PIECE_BYTES)})
    expected = [
        (start, DATA[start - offset_bytes : end - offset_bytes])
        for start, end in pairwise(edges[edges.index(offset_bytes) :])
    ]
    assert [(at, b"".join(piece)) for at, piece in inline._pieces(offset_bytes, data)] == expected


async def test_many_small_buffers_take_one_call_for_each_piece(tmp_path, kernel, monkeypatch):
    async with file_on(tmp_path) as (file, _):
        counted = []
        monkeypatch.setattr(DirtyData, "add", lambda _, *write: counted.append(write))
        assert file.write_now(PAGE, [DATA[at : at + 512] for at in range(0, len(DATA), 512)])
        assert file.read_blocking(0, SIZE) == content_after(PAGE, DATA)
    assert kernel.calls == [
        (PAGE, PIECE_BYTES - PAGE),
        (PIECE_BYTES, PIECE_BYTES),
        (2 * PIECE_BYTES, PIECE_BYTES),
        (3 * PIECE_BYTES, PAGE),
    ]
    assert counted == [(PAGE, len(DATA))]  # so no background flush starts between two pieces


@pytest.mark.parametrize(
    ("kind", "version"), [("ext4", (6, 15)), pytest.param("xfs", (6, 16), marks=pytest.mark.slow)]
)
async def test_write_stays_whole_where_pieces_gain_nothing(
    tmp_path, kernel, monkeypatch, kind, version
):
    monkeypatch.setattr(inline, "linux_version", lambda: version)
    async with file_on(tmp_path, kind) as (file, _):
        assert file.write_now(0, [DATA])
    assert kernel.calls == [(0, len(DATA))]


async def test_small_write_and_write_in_a_thread_stay_whole(tmp_path, kernel):
    async with file_on(tmp_path) as (file, _):
        assert file.write_now(PIECE_BYTES - PAGE, [DATA[: 2 * PAGE]])
        await file.write(0, [DATA])
    assert kernel.calls == [(PIECE_BYTES - PAGE, 2 * PAGE), (0, len(DATA))]


async def test_short_piece_is_completed_before_the_next_one(tmp_path, kernel):
    kernel.max_bytes = 50_000
    async with file_on(tmp_path) as (file, _):
        assert file.write_now(PAGE, [DATA])
        assert file.read_blocking(0, SIZE) == content_after(PAGE, DATA)


async def test_durable_write_is_synced_after_its_last_piece(tmp_path, kernel):
    async with file_on(tmp_path) as (file, _):
        start_sync = file.durability._start_sync
        written_at_sync = []

        def sync(*arguments):
            written_at_sync.append((len(kernel.calls), file._dirty.size_bytes))
            start_sync(*arguments)

        file.durability._start_sync = sync
        await file.write(0, [DATA], durable=True)
        assert written_at_sync == [(3, 0)]  # durable data does not count as dirty


async def test_write_fails_if_space_runs_out_between_pieces(tmp_path, kernel):
    async with file_on(tmp_path) as (file, mounted):
        await file.punch(PIECE_BYTES, MIB)
        fill_up(mounted)
        with pytest.raises(StorageError) as caught:
            file.write_now(0, [DATA])
        assert caught.value.fault is StorageFault.OUT_OF_SPACE
        assert caught.value.offset_bytes >= PIECE_BYTES
        await file.flush()  # the failed write has lost no acknowledged data

        (mounted / "filler").unlink()
        await file.write(0, [DATA], durable=True)
        assert file.read_blocking(0, len(DATA)) == DATA


async def test_freeze_between_pieces_moves_the_write_to_a_thread(tmp_path, kernel):
    async with file_on(tmp_path) as (file, mounted):
        with ExitStack() as freeze:
            kernel.after_call = lambda: freeze.enter_context(frozen(mounted))
            assert not file.write_now(0, [DATA])
            assert kernel.calls == [(0, PIECE_BYTES)]
            kernel.after_call = lambda: None
            write = submitted(file.submit_write, 0, [DATA], False)
        assert await write is None
        assert file.read_blocking(0, SIZE) == content_after(0, DATA)
