"""A copy that takes turns with commits, in a real server whose disk is on ext4."""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import CommandFailed, Initiator, Portal, Reservations, Session
from pyiscsi_target.scsi.task import TaskState
from pyiscsi_target.storage import commits
from pyiscsi_target.storage.open import open_image
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage import turns as watching
from tests.support.storage.images import KIB, MIB
from tests.support.storage.logical_unit import settle
from tests.support.storage.turns import TURN_BYTES, commit_frequently
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

turns = watching.turns
SIZE = 8 * MIB
TURN_BLOCKS = TURN_BYTES // 512
OTHER = Initiator("iqn.2026-11.lab.example:node2")


@pytest.fixture
def drive(tmp_path, turns):
    with small_file_system(tmp_path, size_bytes=256 * MIB) as mounted:
        yield mounted


@asynccontextmanager
async def lab(tmp_path, image, route="auto"):
    """Yield a server with this image, and the sessions of two nodes."""
    disks = {"data": {"path": str(image), "size": SIZE, "io_route": route}}
    async with (
        serving(config_of(tmp_path, disks=disks), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as node,
        Session.connect(Portal(*live.address()), TARGET, OTHER) as other,
    ):
        await node.ready(0)
        await other.ready(0)
        await live.record_writers()
        commit_frequently(file_of(live))
        yield live, node, other


def file_of(live):
    return live.app.running.units["data"].store.open_files()[0]


async def test_fence_waits_for_the_running_writes_and_drops_the_others(tmp_path, drive, turns):
    data = b"x" * TURN_BYTES
    async with lab(tmp_path, drive / "data.img") as (live, node, other):
        unit = live.app.running.units["data"]
        await Reservations(node, 0).register(1)
        await Reservations(other, 0).register(2)
        await Reservations(node, 0).reserve(1, 5)
        turns.held_files.add(file_of(live))
        try:
            writes = [asyncio.create_task(node.write(0, n * TURN_BLOCKS, data)) for n in range(6)]
            states = Counter({TaskState.RUNNING: 2, TaskState.QUEUED: 4})
            await live.until(
                lambda: Counter(task.state for task in unit.tasks.unfinished) == states
            )
            preempt = asyncio.create_task(Reservations(other, 0).preempt(2, 1, 5))
            await live.until(lambda: len(unit.reservations.registrations) == 1)
            await settle()
            assert any(task.row.is_persistent_reserve for task in unit.tasks.running())
        finally:
            turns.release()
        await preempt
        fenced = (drive / "data.img").read_bytes()
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        assert [isinstance(outcome, CommandFailed) for outcome in outcomes[2:]] == [True] * 4
        assert fenced.rstrip(b"\0") == 2 * data
        assert (drive / "data.img").read_bytes() == fenced


@pytest.fixture
def booked(monkeypatch):
    """The turns that have ended. On the thread route, each has `TURN_BYTES` too."""
    turns, book_turn = [], commits.Commits.book_turn

    def record(self, began_s, **options):
        turns.append(began_s)
        return book_turn(self, began_s, **options)

    monkeypatch.setattr(commits.Commits, "flushed_turn_bytes", lambda *_: TURN_BYTES)
    monkeypatch.setattr(commits.Commits, "book_turn", record)
    return turns


@pytest.mark.parametrize("route", ["auto", "threads"])
@pytest.mark.parametrize("kind", ["child", "new VHDX", "raw"])
@pytest.mark.slow(after=2)
async def test_flushed_mix_of_large_and_small_writes_survives_a_power_cut(
    tmp_path, drive, booked, kind, route
):
    image = drive / ("data.img" if kind == "raw" else "data.vhdx")
    content, chance = bytearray(SIZE), random.Random(0)

    async def write(offset_bytes, length_bytes):
        data = content[offset_bytes : offset_bytes + length_bytes] = chance.randbytes(length_bytes)
        await node.write(0, offset_bytes // 512, data, fua=chance.random() < 0.2)

    async def keep_writing(first_bytes):
        for length_kib in chance.sample([4, 4, 128, 256, 768], 5):
            await write(first_bytes + chance.randrange(64) * 4 * KIB, length_kib * KIB)

    async with lab(tmp_path, image, route) as (live, node, _):
        if kind == "child":
            await write(0, MIB)
            await asyncio.to_thread(
                ask, tmp_path / "state", "snapshot", disks=["data"], snapshot="s"
            )
            await live.record_writers()
            booked.clear()
        await asyncio.gather(*map(keep_writing, range(0, SIZE, MIB)))
        assert booked
        for offset_bytes in range(0, SIZE, MIB):
            read = await node.read(0, offset_bytes // 512, MIB // 512)
            assert read == content[offset_bytes : offset_bytes + MIB]
        await node.flush(0)
        cut_power(drive)
        live.allowed_error = ""  # closing the disk fails now
    remount(drive)
    async with open_image(image, read_only=False) as disk:
        recovered = bytearray(SIZE)
        await disk.read(0, memoryview(recovered))
    assert recovered == content
