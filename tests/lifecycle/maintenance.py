"""The rules that hold while a command runs: hosts keep their I/O and their space."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import cycle

from tests.lifecycle.commands import Command
from tests.lifecycle.drives import MIB, Drive
from tests.lifecycle.lab import Lab, View
from tests.lifecycle.processes import require
from tests.lifecycle.workload import SLACK_BYTES, Disk, Workload

RESTORES = {"restore", "restore-disk"}
# These may borrow half of what is free, because they are the way out of a full drive.
_REMOVALS = {"delete-snapshot", "delete-backup", "run-backup-job", "restore"}
BULK = {"snapshot", "clone", "backup", *_REMOVALS, *RESTORES}
# No host may notice these actions, except on a disk that is being restored.
_MAINTENANCE = {"grow", "describe", "reload", "verify-backups", "create-disk", *BULK}
_TIGHT_BYTES = 48 * MIB


@contextlib.asynccontextmanager
async def watched(
    lab: Lab, workload: Workload, view: View, commands: Sequence[Command]
) -> AsyncIterator[None]:
    """Let a host use the disks during the commands, and watch the free space."""
    is_maintenance = {command.action for command in commands} <= _MAINTENANCE
    disks = await _disks_to_use(workload, view, commands) if is_maintenance else []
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


async def _disks_to_use(workload: Workload, view: View, commands: Sequence[Command]) -> list[Disk]:
    restored = {name for one in commands if one.action in RESTORES for name in one.disks}
    if not restored <= view.disks.keys():  # any disk may be meant by an old name
        return []
    named = {name for one in commands for name in one.disks} - restored
    found = [
        await workload.disk(view, name) for name in sorted(named or view.disks.keys() - restored)
    ]
    return [disk for disk in found if disk][:3]


async def _use(
    workload: Workload, disks: Sequence[Disk], free: dict[Drive, int], is_done: asyncio.Event
) -> None:
    """Write to the disks in turn, one block at a time, and record the order in the model."""
    for number, disk in zip(range(120), cycle(disks), strict=False):
        workload.model.timeline.append({one.image: one.image.possible for one in disks})
        if is_done.is_set():
            return
        # All blocks are within the smallest size of a disk, or timing would affect resizing.
        block = number % 16 if free[disk.drive] < _TIGHT_BYTES else number * 59 % 700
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
