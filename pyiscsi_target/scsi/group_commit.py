"""Writes that are in the page cache, and are answered when they are on the medium.

`at_once` has written them. Those that come while the disk is flushed share the next flush, whose
cost is that of one. They are tasks of their logical unit meanwhile, like all that wait for a disk.
"""

import asyncio
from collections.abc import Sequence
from time import monotonic

from .commands.read_write import write_durably
from .commands.table import COMMANDS
from .device_server import complete, finish
from .logical_unit import LogicalUnit
from .task import Result, Task

_ROWS = {row.opcode: row for row in COMMANDS if row.writes and row.service_action is None}


def begin(lu: LogicalUnit, task: Task) -> None:
    """The data of this task was written, and `flush` comes next."""
    task.row = _ROWS[task.cdb[0]]
    lu.tasks.enter(task, executing=True)
    lu.tasks.places.taken[task] = monotonic()  # `at_once` has found one free


async def flush(lu: LogicalUnit, tasks: Sequence[Task]) -> list[Result]:
    """Return the answers when the data of all these tasks is on the medium, or has failed."""
    places, store = lu.tasks.places, lu.store
    began_s = [places.taken[task] for task in tasks]
    try:
        await store.flush()
    except Exception:  # perhaps because of another write, so each is made again, and synced alone
        for task in tasks:
            places.leave(task, store)
        again = (
            complete(lu, task, write_durably(lu, task), since_s)
            for task, since_s in zip(tasks, began_s, strict=True)
        )
        return await asyncio.gather(*again)
    for task, since_s in zip(tasks, began_s, strict=True):
        places.leave(task, store)
        finish(lu, task, since_s)
    return [Result()] * len(tasks)
