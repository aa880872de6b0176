"""Measure the longest commit on an emulated hard disk, while another disk's snapshot is deleted."""

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

from bench.cluster.storage import filled_images, set_cached
from bench.cluster.workloads import HARD_DISK
from bench.sampling import Figure, RunOptions, ratio_text
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Portal, Session
from tests.support.servers.server import TARGET, Server, Setup, serving
from tests.support.storage.images import KIB, MIB

_LOG_LUN, _DATA_LUN = 0, 1
_PAGE_BYTES, _COMMIT_BYTES, _SECTOR_BYTES = 8 * KIB, 4 * KIB, 512
_PAGES = HARD_DISK.image_bytes // _PAGE_BYTES // 50  # are rewritten after each snapshot
_LOG_BYTES = 16 * MIB
_THINK_S = 0.05  # between commits, or their seeks alone would keep the drive busy
_TIMEOUT_S = 600


def commits_during_deletion(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Compare the longest commit during a deletion with the longest one on the idle drive."""
    log = {"path": "log.img", "size": _LOG_BYTES}
    setup = Setup({"log": log, "data": {"path": "data.vhdx"}})
    with (
        filled_images(target.directory, HARD_DISK, ["data.vhdx"]) as drive,
        serving(setup, drive, command=target.prefix, source=target.source) as server,
    ):
        rounds = [
            asyncio.run(_run_round(server, drive, options.duration_s, seed))
            for seed in range(options.rounds)
        ]
    ratios = [busy_s / idle_s for busy_s, idle_s in rounds]
    busy_s, idle_s = map(median, zip(*rounds, strict=True))
    yield Figure(
        "Longest commit on a hard disk while a snapshot is deleted, relative to the idle drive",
        f"{ratio_text(ratios)}, {busy_s:.2f} s / {idle_s:.2f} s",
    )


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
            set_cached(image, is_cached=False)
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
