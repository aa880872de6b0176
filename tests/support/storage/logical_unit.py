"""Logical units on a `MemoryStore`, and helpers to run commands and read their results."""

import asyncio
import os
from collections.abc import Sequence

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.identifiers import Identity
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.reservations import NOTHING, ReservationStore, State
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Nexus, Outcome, Result, Status, Task, TaskAttribute
from pyiscsi_target.storage.base import Buffer, Capabilities
from tests.support.storage.store import MemoryStore

SEED = 0x1234_5678_9ABC_DEF1
TARGET_PORT = "iqn.2026-11.lab.example:disks,t,0x0001"


def make_nexus(name: str = "iqn.2026-11.lab.example:node1", *, port: int = 1) -> Nexus:
    """Make a nexus through one target port, without LUNs."""
    return Nexus(name, f"{name},i,0x400001370000", TARGET_PORT, port, {})


def make_disk(
    settings: DiskSettings | None = None,
    *,
    size_bytes: int = 1 << 20,
    capabilities: Capabilities | None = None,
    reservations: State = NOTHING,
    reservation_store: ReservationStore | None = None,
) -> LogicalUnit:
    """Make a logical unit over a `MemoryStore`, which `store_of` returns."""
    store = MemoryStore(size_bytes, capabilities)
    identity = Identity.from_seed(SEED)
    return LogicalUnit(
        "disk", store, identity, settings or DiskSettings(), reservation_store, reservations
    )


def store_of(lu: LogicalUnit) -> MemoryStore:
    """Return the store of a disk that was made here."""
    assert isinstance(lu.store, MemoryStore)
    return lu.store


def make_disk_and_store(
    settings: DiskSettings | None = None, capabilities: Capabilities | None = None
) -> tuple[LogicalUnit, MemoryStore]:
    """Make a disk, and return its store too."""
    lu = make_disk(settings, capabilities=capabilities)
    return lu, store_of(lu)


def make_slow_disk(reservations: State = NOTHING) -> tuple[LogicalUnit, MemoryStore]:
    """Make a disk whose reads and writes wait until the `gate` of its store is set."""
    lu = make_disk(reservations=reservations)
    store = store_of(lu)
    store.slow = {"read", "write"}
    store.gate.clear()
    return lu, store


def attached_disk(*nexuses: Nexus) -> LogicalUnit:
    """Make a disk that these nexuses use, without pending unit attentions."""
    lu = make_disk()
    for nexus in nexuses:
        lu.attentions.attach(nexus)
    return lu


def task_for(
    nexus: Nexus,
    cdb: bytes | str,
    data_out: Sequence[Buffer] = (),
    attribute: TaskAttribute = TaskAttribute.SIMPLE,
    tag: int = 0,
) -> Task:
    """Make a task for LUN 0. `cdb` may be hex; it is padded to 16 bytes."""
    raw = bytes.fromhex(cdb) if isinstance(cdb, str) else cdb
    return Task(nexus, 0, raw.ljust(16, b"\0"), data_out, attribute, tag)


def run(lu: LogicalUnit, nexus: Nexus, cdb: bytes | str, data_out: Sequence[Buffer] = ()) -> Result:
    """Execute one command to completion, outside an event loop."""
    outcome = execute(lu, task_for(nexus, cdb, data_out))
    return outcome if isinstance(outcome, Result) else asyncio.run(outcome)


def start(outcome: Outcome) -> asyncio.Task[Result]:
    """Run a command that did not complete inline as a task."""
    assert not isinstance(outcome, Result)
    return asyncio.get_running_loop().create_task(outcome)


async def settle() -> None:
    """Let all tasks run until they wait for something."""
    for _ in range(20):
        await asyncio.sleep(0)


def data_of(result: Result) -> bytes:
    """Return the data-in of a command that succeeded."""
    assert result.status == Status.GOOD, result.sense.hex()
    data = result.data or b""
    return b"".join(data) if isinstance(data, list) else bytes(data)


def sense_of(result: Result) -> tuple[SenseKey, Asc]:
    """Return sense key and additional sense code of a CHECK CONDITION in fixed format."""
    assert result.status == Status.CHECK_CONDITION
    return SenseKey(result.sense[2] & 0x0F), Asc((result.sense[12], result.sense[13]))


def must_retry(result: Result) -> bool:
    """Return whether the result is the unit attention that the server sends in place of BUSY."""
    becoming_ready = Asc.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY
    return sense_of(result) == (SenseKey.UNIT_ATTENTION, becoming_ready)


def field_of(result: Result) -> tuple[int, int | None, bool]:
    """Return the field pointer in fixed format sense data: byte, bit, and whether in the CDB."""
    flags = result.sense[15]
    assert flags & 0x80
    bit = flags & 0x07 if flags & 0x08 else None
    return int.from_bytes(result.sense[16:18], "big"), bit, bool(flags & 0x40)


def overwrite_raw_image(unit: LogicalUnit, offset_bytes: int, data: bytes) -> None:
    """Change a served raw image immediately, which the store's `write_now` may decline to do."""
    assert os.pwrite(unit.store.locked_fd, data, offset_bytes) == len(data)
