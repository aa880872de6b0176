"""The rules that hold while a command runs: hosts keep their I/O and their space."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import cycle

from tests.lifecycle.commands import Command
from tests.lifecycle.drives import Drive
from tests.lifecycle.lab import Lab, View
from tests.lifecycle.processes import require
from tests.lifecycle.workload import SLACK_BYTES, Disk, Workload

RESTORES = {"restore", "restore-disk"}
# These may borrow half of what is free, because they are the way out of a full drive.
_REMOVALS = {"delete-snapshot", "delete-backup", "run-backup-job", "restore"}
BULK = {"snapshot", "clone", "backup", *_REMOVALS, *RESTORES}
# No host may notice these actions, except on a disk that is being restored.
_MAINTENANCE = {"grow", "describe", "reload", "verify-backups", "create-disk", *BULK}
_TIGHT_BLOCKS = 16  # all that a host writes to on a drive that another program has filled


async def disks_in_use(workload: Workload, view: View, commands: Sequence[Command]) -> list[Disk]:
    """Log in to the disks that a host will use during these commands."""
    restored = {name for one in commands if one.action in RESTORES for name in one.disks}
    # Any disk may be meant by a name that is no longer in the config.
    if not ({one.action for one in commands} <= _MAINTENANCE and restored <= view.disks.keys()):
        return []
    named = {name for one in commands for name in one.disks} - restored
    found = [
        await workload.disk(view, one) for one in sorted(named or view.disks.keys() - restored)
    ]
    disks = [disk for disk in found if disk][:3]
    for disk in disks:  # allocate these now, or the host would spoil a plan that has just fit
        if disk.drive.is_filled:
            await workload.write(disk, 0, _TIGHT_BLOCKS)
    return disks


@contextlib.asynccontextmanager
async def watched(
    lab: Lab, workload: Workload, view: View, commands: Sequence[Command], disks: Sequence[Disk]
) -> AsyncIterator[None]:
    """Let a host use these disks during the commands, and watch the free space."""
    free, is_done = lab.reset_gauge(), asyncio.Event()
    writer = asyncio.create_task(_use(workload, disks, free, is_done))
    try:
        yield
    finally:
        is_done.set()
        (error,) = await asyncio.gather(writer, return_exceptions=True)
    require(not error, "maintenance does not make I/O fail", error)
    if {command.action for command in commands} <= BULK:
        lowest = lab.lowest_free_bytes()
        for drive in {lab.drive_of(disk["path"]) for disk in view.disks.values()}:
            hosts_bytes = sum(disk.first_write_bytes for disk in disks if disk.drive == drive)
            _check_space(drive, commands, free[drive] - hosts_bytes, lowest[drive] + hosts_bytes)


async def _use(
    workload: Workload, disks: Sequence[Disk], free: dict[Drive, int], is_done: asyncio.Event
) -> None:
    """Write to the disks in turn, one block at a time, and record the order in the model."""
    for number, disk in zip(range(120), cycle(disks), strict=False):
        workload.model.timeline.append({one.image: one.image.possible for one in disks})
        if is_done.is_set():
            return
        # All blocks are within the smallest size of a disk, or timing would affect resizing.
        block = number % _TIGHT_BLOCKS if disk.drive.is_filled else number * 59 % 700
        await workload.write(disk, block, 1, free_bytes=free[disk.drive] // 2)
        await disk.unit.read(block, 1)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(is_done.wait(), 0.002 + number * 0.0005)
    workload.model.timeline.append({one.image: one.image.possible for one in disks})


def _check_space(
    drive: Drive, commands: Sequence[Command], free_bytes: int, lowest_bytes: int
) -> None:
    # The product's reserve is at least a tenth, but XFS allocates more than it is asked for.
    floor_bytes = drive.total_bytes // 50
    borrowers = sum(one.action in _REMOVALS or "keep" in one.fields for one in commands)
    if lowest_bytes >= min(floor_bytes, free_bytes // 3**borrowers - SLACK_BYTES):
        return
    drive.settle()
    # A revert may take everything for a moment if it frees more than that.
    is_way_out = any(one.action == "restore" for one in commands) and drive.free_bytes > free_bytes
    details = f"{drive.path.name}/ had {free_bytes >> 10} KiB free, then {lowest_bytes >> 10} KiB"
    require(is_way_out, "maintenance leaves space for hosts", details)
