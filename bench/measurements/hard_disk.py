"""Measure the longest waits on an emulated hard disk: during a snapshot deletion, and in a copy."""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from bench.cluster.storage import filled_images
from bench.cluster.workloads import HARD_DISK
from bench.sampling import Figure, RunOptions, ratio_text
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Portal, Session
from tests.support.servers.server import TARGET, Server, Setup, serving
from tests.support.storage.cold_file import evict
from tests.support.storage.images import KIB, MIB

_LOG_LUN, _DATA_LUN = 0, 1
_PAGE_BYTES, _COMMIT_BYTES, _SECTOR_BYTES = 8 * KIB, 4 * KIB, 512
_PAGES = HARD_DISK.image_bytes // _PAGE_BYTES // 50  # are rewritten after each snapshot
_LOG_BYTES = 16 * MIB
_THINK_S = 0.05  # between commits, or their seeks alone would keep the drive busy
_COPY_DEPTH = 32
_TIMEOUT_S = 600


@contextmanager
def _serving_hard_disk(target: TargetUnderTest) -> Iterator[tuple[Server, Path]]:
    """Yield a server with a log disk and a full VHDX, and the directory of their drive."""
    log = {"path": "log.img", "size": _LOG_BYTES}
    setup = Setup({"log": log, "data": {"path": "data.vhdx"}})
    with (
        filled_images(target.directory, HARD_DISK, ["data.vhdx"]) as drive,
        serving(setup, drive, command=target.prefix, source=target.source) as server,
    ):
        yield server, drive


def longest_command_of_copy(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Compare the longest write or flush of a file copy with the duration of the whole copy."""
    with _serving_hard_disk(target) as (server, _):
        rounds = [asyncio.run(_copy(server)) for _ in range(options.rounds)]
    title = "Longest write or flush of a copy to a hard disk, relative to the whole copy"
    yield _figure(title, rounds)


def _figure(title: str, rounds: Sequence[tuple[float, float]]) -> Figure:
    ratios = [measured_s / reference_s for measured_s, reference_s in rounds]
    measured_s, reference_s = map(median, zip(*rounds, strict=True))
    return Figure(title, f"{ratio_text(ratios)}, {measured_s:.2f} s / {reference_s:.2f} s")


async def _copy(server: Server) -> tuple[float, float]:
    """Overwrite and flush the VHDX. Return the longest wait, and the duration of the copy."""
    data, offsets = os.urandom(MIB), iter(range(0, HARD_DISK.image_bytes, MIB))
    waits_s = []

    async def timed(command: Awaitable[None]) -> None:
        sent_s = time.monotonic()
        await command
        waits_s.append(time.monotonic() - sent_s)

    async def keep_writing() -> None:
        for offset_bytes in offsets:
            await timed(node.write(_DATA_LUN, offset_bytes // _SECTOR_BYTES, data))

    async with Session.connect(Portal(*server.address), TARGET, timeout_s=_TIMEOUT_S) as node:
        await node.ready(_DATA_LUN)
        began_s = time.monotonic()
        await asyncio.gather(*(keep_writing() for _ in range(_COPY_DEPTH)))
        await timed(node.flush(_DATA_LUN))
        return max(waits_s), time.monotonic() - began_s


def commits_during_deletion(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Compare the longest commit during a deletion with the longest one on the idle drive."""
    with _serving_hard_disk(target) as (server, drive):
        rounds = [
            asyncio.run(_run_round(server, drive, options.duration_s, seed))
            for seed in range(options.rounds)
        ]
    title = "Longest commit on a hard disk while a snapshot is deleted, relative to the idle drive"
    yield _figure(title, rounds)


async def _run_round(server: Server, drive: Path, idle_s: float, seed: int) -> tuple[float, float]:
    """Return the longest commit during a deletion, and during the `idle_s` before it."""
    request = partial(asyncio.to_thread, ask, drive / "state", disks=["data"], snapshot="one")
    await request("snapshot")
    async with Session.connect(Portal(*server.address), TARGET, timeout_s=_TIMEOUT_S) as node:
        for lun in (_LOG_LUN, _DATA_LUN):
            await node.ready(lun)
        page = os.urandom(_PAGE_BYTES)
        offsets = range(0, HARD_DISK.image_bytes, _PAGE_BYTES)
        for offset_bytes in random.Random(seed).sample(offsets, _PAGES):
            await node.write(_DATA_LUN, offset_bytes // _SECTOR_BYTES, page)
        await node.flush(_DATA_LUN)
        for image in drive.glob("data*.vhdx"):  # noqa: ASYNC240 (nothing is being measured)
            evict(image)
        before_s = await _longest_commit_s(node, asyncio.sleep(idle_s))
        return await _longest_commit_s(node, request("delete-snapshot")), before_s


async def _longest_commit_s(node: Session, work: Awaitable[object]) -> float:
    """Commit to the log until the work has ended, and return the longest wait."""
    task = asyncio.ensure_future(work)
    data = os.urandom(_COMMIT_BYTES)
    longest_s, offset_bytes = 0.0, 0
    while not task.done():
        began_s = time.monotonic()
        await node.write(_LOG_LUN, offset_bytes // _SECTOR_BYTES, data, fua=True)
        longest_s = max(longest_s, time.monotonic() - began_s)
        offset_bytes = (offset_bytes + _COMMIT_BYTES) % _LOG_BYTES
        await asyncio.sleep(_THINK_S)
    await task
    return longest_s
