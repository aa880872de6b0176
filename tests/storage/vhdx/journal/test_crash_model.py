"""Hosts change a child concurrently, while the server is killed or loses power at random points."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import count

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.vhdx import bitmaps
from pyiscsi_target.storage.vhdx.journal import commits
from pyiscsi_target.util.tasks import run_inline
from tests.support.storage.images import KIB, MIB
from tests.support.storage.journaled_drive import new_drive
from tests.support.storage.submitted import submit_write
from tests.support.storage.vhdx_disks import SECTOR, read

PAGE = 4 * KIB
WINDOW = 256 * KIB
WINDOWS = [block * MIB - WINDOW // 2 for block in (1, 2, 3)]  # the parent lacks the last block
SECTORS = [at for start in WINDOWS for at in range(start, start + WINDOW, SECTOR)]
ZERO = bytes(SECTOR)
STEPS = {"write": 40, "unaligned": 2, "fua": 3, "unmap": 2, "copy": 2, "flush": 1, "discard": 0.3}


def sectors_of(disk):
    content = b"".join(run_inline(read(disk, start, WINDOW)) for start in WINDOWS)
    return {at: content[n * SECTOR : (n + 1) * SECTOR] for n, at in enumerate(SECTORS)}


class Run:
    """Each sector has a list of versions, and the indexes of the oldest that a crash may leave."""

    def __init__(self, drive, source):
        self.drive = drive
        self.random = drive.random
        self.source = source
        self.disk = drive.open()
        self.versions = {at: [data] for at, data in sectors_of(self.disk).items()}
        self.acknowledged = defaultdict(int)
        self.durable = defaultdict(int)
        self.locked = set()
        self.recent = [WINDOWS[0]]
        self.stamps = count(1)
        self.failures = []

    # Hosts

    async def host(self, steps):
        for step in self.random.choices(list(STEPS), list(STEPS.values()), k=steps):
            await self.drive.delay()
            try:
                await (self.flush() if step == "flush" else self.change(step))
            except StorageError:
                if not self.drive.image.sync_fails:
                    raise

    async def flush(self):
        covered = dict(self.acknowledged)
        await self.disk.flush()
        for at, index in covered.items():
            self.durable[at] = max(self.durable[at], index)

    def choose_range(self, step):
        if step == "discard":
            return self.random.randrange(4) * MIB, MIB
        anywhere = self.random.choice(SECTORS) & -PAGE
        start = self.random.choice((anywhere, anywhere, self.random.choice(self.recent[-6:])))
        self.recent.append(start)
        unit = self.disk.capabilities.logical_block_bytes
        if step == "write" or (step != "unaligned" and self.random.random() < 0.5):
            unit = PAGE
        return start + unit * self.random.randrange(2), unit * self.random.randint(1, 3)

    async def change(self, step):
        start, length = self.choose_range(step)
        sectors = range(start, start + length, SECTOR)
        while not self.locked.isdisjoint(sectors):  # noqa: ASYNC110 (the server's range locks)
            await asyncio.sleep(0)
        is_zero = step in ("unmap", "discard") or self.random.random() < 0.05
        sector = ZERO if is_zero else next(self.stamps).to_bytes(4) * (SECTOR // 4)
        modeled = [at for at in sectors if at in self.versions]
        for at in modeled:
            self.versions[at].append(sector)
        self.locked.update(sectors)
        try:
            await self.execute(step, start, sector * len(sectors))
            for at in modeled:
                self.acknowledged[at] = len(self.versions[at]) - 1
                if step == "fua":
                    self.durable[at] = self.acknowledged[at]
            assert await read(self.disk, start, length) == sector * len(sectors)
        finally:
            self.locked.difference_update(sectors)

    async def execute(self, step, start, data):
        if step in ("unmap", "discard"):
            await self.disk.deallocate(start, len(data))
        elif step == "copy":
            offset = self.source.tell()
            self.source.write(data)
            await self.disk.receive(self.source.fileno(), offset, start, len(data))
        else:
            await submit_write(self.disk, start, data, durable=step == "fua")

    # Crashes

    def wrong(self, disk, oldest, *, may_be_torn=False):
        found = []
        for at, data in sectors_of(disk).items():
            allowed = self.versions[at][oldest[at] :]
            if data not in allowed and not (may_be_torn and is_mixture(data, allowed)):
                found.append(at)
        return found

    def crash(self, file=None, torn=None):
        """Check the current state. The disk's own tasks call this, so failures are collected."""
        try:
            self.check_kill(self.drive.after_kill(file, torn), is_torn=torn is not None)
            self.check_power_cut(self.drive)
        except (AssertionError, StorageError) as error:
            self.failures.append(error)
            self.drive.crash_rate = 0

    def check_power_cut(self, drive):
        cut = drive.after_power_cut()
        standard = cut.open(read_only=True, with_journal=False)
        assert self.wrong(standard, self.durable) == [], "after a power cut, without the journal"
        assert self.wrong(cut.open(), self.durable) == [], "after a power cut"

    def check_kill(self, killed, *, is_torn):
        def check(disk, when):
            assert self.wrong(disk, self.acknowledged, may_be_torn=is_torn) == [], when
            assert not disk.has_lost_writes, when

        def crash_again(file, torn):
            check(killed.after_kill(file, torn).open(), "after a kill during recovery")
            if not is_torn:
                self.check_power_cut(killed)

        check(killed.open(read_only=True), "read-only after a kill")
        killed.crash_rate, killed.on_crash = 0.01, crash_again
        check(killed.open(), "after a kill")
        assert killed.journal is None
        if not is_torn:
            self.check_power_cut(killed)


def is_mixture(data, versions):
    return all(byte in {version[at] for version in versions} for at, byte in enumerate(data))


@pytest.fixture
async def run(seed, tmp_path, monkeypatch):
    """Most seeds commit often, some remove the journal meanwhile, and some fill its drive."""
    monkeypatch.setattr(commits, "INTERVAL_S", 0 if seed % 7 == 2 else 3600)
    for name in ("LOAD_MIN", "LOAD_INITIAL", "LOAD_MAX"):
        monkeypatch.setattr(commits, name, 512 * KIB if seed % 3 else 64 * MIB)
    if seed % 4 == 1:  # every flush evicts the bitmaps
        monkeypatch.setattr(bitmaps, "_SECTORS_MAX", 0)
        monkeypatch.setattr(bitmaps, "_PINNED_MAX", 0)
    drive = await new_drive(seed)
    if seed % 5 == 4:
        drive.journal_space_bytes = drive.random.randrange(20 * KIB)
    with (tmp_path / "source").open("w+b", buffering=0) as source:
        run = Run(drive, source)
        drive.on_crash = run.crash
        yield run
        drive.crash_rate = 0
        with suppress(StorageError):
            await run.disk.close()


@pytest.mark.slow
@pytest.mark.exhaustive(after=3)
@pytest.mark.parametrize("seed", range(1, 61))
async def test_no_crash_loses_more_than_it_may(run):
    run.drive.crash_rate = 0.02
    await asyncio.gather(*(run.host(25) for _ in range(4)))
    run.crash()
    assert run.failures == []
    assert run.wrong(run.disk, run.acknowledged) == []
    run.drive.crash_rate = 0
    await run.flush()
    run.check_power_cut(run.drive)


@pytest.mark.slow(after=1)
@pytest.mark.exhaustive(after=3)
@pytest.mark.parametrize("seed", range(0, 60, 3))
async def test_writes_survive_a_failed_sync_followed_by_a_kill(run):
    await asyncio.gather(*(run.host(5) for _ in range(4)))
    await run.flush()
    await asyncio.gather(*(run.change("write") for _ in range(20)))
    await run.disk.tables.flush()  # a failed sync of the image's own log is another subject
    await asyncio.gather(*(run.change("write") for _ in range(10)))
    run.drive.image.sync_fails = True
    with pytest.raises(StorageError):
        await run.flush()
    await asyncio.gather(*(run.host(3) for _ in range(4)))
    run.crash()
    assert run.failures == []
