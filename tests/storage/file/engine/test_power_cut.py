"""Each route to the medium, on a real file system that loses power right after one request.

The data goes to an unwritten extent, so that even a direct write is lost unless it is synced.
"""

import errno
import os
from contextlib import suppress
from unittest import mock

import pytest

from pyiscsi_target.storage.base import IoRoute, StorageError
from pyiscsi_target.storage.file.engine import (
    FileIo,
    direct_io,
    flushes,
    request_queue,
    sequential_writes,
)
from pyiscsi_target.storage.file.engine.flushes import LITTLE_BYTES
from pyiscsi_target.storage.file.engine.late_completions import LateCompletions
from tests.support.storage.cold_file import PAGE, SIZE
from tests.support.storage.power_cuts import run_or_abandon
from tests.support.storage.submitted import submitted
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

DATA = b"d" * PAGE
UNKNOWN_OPCODE = 0xFFFF


def failing_syncs(count):
    """Fail that many calls of `fdatasync`, and then make real ones."""
    errors = [OSError(errno.EIO, "write-back failed")] * count
    fdatasync = os.fdatasync

    def sync(fd):
        if errors:
            raise errors.pop()
        fdatasync(fd)

    return mock.patch.object(os, "fdatasync", sync)


async def flush(file):
    await file.write(0, [DATA])
    await file.flush()


async def blocking_flush(file):
    file.write_blocking(0, DATA)
    file.flush_blocking()


async def flush_after_a_resize(file):
    await file.set_size(2 * SIZE)
    await flush(file)


async def flush_that_aio_rejects(file):
    with mock.patch.object(flushes, "DATA_SYNC", UNKNOWN_OPCODE):  # as before Linux 4.18
        await flush(file)


async def close(file):
    await file.write(0, [DATA])
    await file.close()


async def durable_write(file):
    await file.write(0, [DATA], durable=True)


async def range_sync(file):
    await file.write(SIZE // 2, [bytes(2 * LITTLE_BYTES)])
    await durable_write(file)


async def submitted_write(file):
    await submitted(file.submit_write, 0, [DATA], True)


async def write_that_a_thread_submits(file):
    with mock.patch.object(direct_io, "STALL_S", -1):
        await submitted_write(file)


async def blocking_direct_write(file):
    with mock.patch.object(LateCompletions, "prefers_thread", return_value=True):
        await submitted_write(file)


async def blocking_write_to_a_prepared_range(file):
    with mock.patch.object(sequential_writes, "MIN_RUN_BYTES", 0):
        await blocking_direct_write(file)


async def group_commit(file):
    with mock.patch.object(request_queue, "SLOW_S", -1):
        await submitted_write(file)


async def write_whose_sync_fails_once(file):
    with failing_syncs(1):
        await submitted_write(file)


async def write_whose_sync_fails_twice(file):
    with failing_syncs(2):
        await submitted_write(file)


@pytest.mark.usefixtures("fast_drive")
@pytest.mark.parametrize(
    ("store_data", "io_route"),
    [
        (flush, IoRoute.AUTO),
        (flush, IoRoute.THREADS),
        (blocking_flush, IoRoute.AUTO),
        (flush_after_a_resize, IoRoute.AUTO),
        (flush_that_aio_rejects, IoRoute.AUTO),
        (close, IoRoute.AUTO),
        (durable_write, IoRoute.AUTO),
        (range_sync, IoRoute.AUTO),
        (submitted_write, IoRoute.AUTO),
        (submitted_write, IoRoute.THREADS),
        (write_that_a_thread_submits, IoRoute.AUTO),
        (blocking_direct_write, IoRoute.AUTO),
        (blocking_write_to_a_prepared_range, IoRoute.AUTO),
        (group_commit, IoRoute.AUTO),
        (write_whose_sync_fails_once, IoRoute.THREADS),
        (write_whose_sync_fails_twice, IoRoute.THREADS),
    ],
)
def test_data_survives_a_power_cut_right_after_its_request(tmp_path, store_data, io_route):
    async def store_and_cut_power(path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT)
        os.posix_fallocate(fd, 0, SIZE)
        os.fsync(fd)
        file = FileIo(fd, path.name, io_route=io_route)
        await store_data(file)
        cut_power(path.parent)
        with suppress(StorageError):
            await file.close()

    with small_file_system(tmp_path) as mounted:
        image = mounted / "disk.img"
        run_or_abandon(store_and_cut_power(image))
        remount(mounted)
        assert image.read_bytes()[:PAGE] == DATA
