"""One node keeps a slow drive busy with FUA writes, while another writes and then preempts it."""

import asyncio
import itertools
import time
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass

from pyiscsi_target.client import CommandFailed, Initiator, Portal, Reservations, Session
from pyiscsi_target.scsi.reservations import ReservationType
from tests.support.servers.server import TARGET, Server
from tests.support.storage.images import MIB

WRITE_S = 0.03  # what the drive needs for each write
DEPTH = 128
IMAGE_BYTES = 16 * MIB
_DATA = b"w" * 4096
_STRIDE = 64  # blocks; adjacent writes would be merged
_TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


@dataclass(frozen=True)
class Wait:
    """How long a command took, and how many writes of the busy node succeeded meanwhile."""

    elapsed_s: float
    behind: int


async def waits_behind_a_busy_node(server: Server, writes: int) -> tuple[list[Wait], Wait]:
    """Return the waits of some consecutive FUA writes to LUN 0, and that of the PREEMPT."""
    portal, written = Portal(*server.address), 0
    lbas = itertools.cycle(range(_STRIDE, IMAGE_BYTES // 512, _STRIDE))
    has_started = asyncio.Event()

    async def write_until_preempted() -> None:
        nonlocal written
        with suppress(CommandFailed):
            while True:
                await busy.write(0, next(lbas), _DATA, fua=True)
                written += 1
                has_started.set()

    async def measure(command: Awaitable[object]) -> Wait:
        started_s, before = time.monotonic(), written
        await command
        return Wait(time.monotonic() - started_s, written - before)

    deep = Initiator("iqn.2026-11.example.test:busy", queue_depth=DEPTH)
    async with (
        Session.connect(portal, TARGET, deep) as busy,
        Session.connect(portal, TARGET, Initiator("iqn.2026-11.example.test:quiet")) as quiet,
    ):
        for key, session in enumerate((busy, quiet), 1):
            await session.ready(0)
            await session.capacity(0)
            await Reservations(session, 0).register_and_ignore(key)
        await Reservations(busy, 0).reserve(1, _TYPE)
        async with asyncio.TaskGroup() as group:
            for _ in range(DEPTH):
                group.create_task(write_until_preempted())
            await asyncio.wait_for(has_started.wait(), busy.timeout_s)
            waits = [await measure(quiet.write(0, 0, _DATA, fua=True)) for _ in range(writes)]
            preempt = await measure(Reservations(quiet, 0).preempt(2, 1, _TYPE))
        await Reservations(quiet, 0).clear(2)
    return waits, preempt
