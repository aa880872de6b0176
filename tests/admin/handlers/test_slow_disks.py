"""A snapshot of several disks waits for a long command without keeping the other disks paused."""

import asyncio
from contextlib import asynccontextmanager
from threading import Event

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.handlers import pause, snapshot_request
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.filters import FilterStore
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.short_pauses import shorten_pauses

NAMES = ["quorum", "data", "logs"]


class FlushCounter(FilterStore):
    """Counts flushes. They wait for `gate` if it is cleared and the disk is paused."""

    def __init__(self, unit):
        super().__init__(unit.store)
        self.unpaused_flushes = 0
        self.paused_flushes = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self._tasks = unit.tasks

    async def flush(self):
        if self._tasks.quiesces:
            self.paused_flushes += 1
            await self.gate.wait()
        else:
            self.unpaused_flushes += 1
        await super().flush()


class Cluster:
    """Three disks, each with its own session."""

    def __init__(self, live, directory, peers):
        self.live = live
        self._directory = directory
        self._peers = peers

    def request(self, request, **arguments):
        state_dir = self._directory / "state"
        arguments |= {"disks": NAMES, "snapshot": "one"}
        return asyncio.create_task(asyncio.to_thread(ask, state_dir, request, **arguments))

    async def write(self, disk, data):
        done = await self._peers[disk].command(
            write_16(0, 1), data=data * 128, lun=NAMES.index(disk)
        )
        assert not done.status

    async def begin_long_write(self, disk):
        """Return a function that lets the write finish."""
        store = self.live.hold(disk)
        writing = asyncio.create_task(self.write(disk, b"long"))
        await store.begun.get()

        async def finish():
            store.gate.set()
            await writing

        return finish

    def count_flushes(self, disk):
        unit = self.live.app._units[disk]
        unit.store = FlushCounter(unit)
        return unit.store

    async def until_paused(self, *disks):
        """Wait until exactly these disks are paused."""
        units = self.live.app._units
        await self.live.until(
            lambda: {name for name in NAMES if units[name].tasks.quiesces} == set(disks)
        )

    def first_bytes(self, suffix=""):
        return [(self._directory / f"{name}{suffix}.img").read_bytes()[:4] for name in NAMES]


@asynccontextmanager
async def serving_cluster(directory):
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in NAMES}
    async with serving(config_of(directory, disks=disks), directory) as live:
        peers = {}
        for lun, name in enumerate(NAMES):
            peers[name] = await live.log_in(isid=bytes(5) + bytes([lun]))
            await peers[name].ready(lun=lun)
        yield Cluster(live, directory, peers)


@pytest.fixture(autouse=True)
def brief_pauses(monkeypatch):
    monkeypatch.setattr(pause, "QUIESCE_S", 0.01)


@pytest.fixture
def short_attempts(monkeypatch):
    """Let the next attempts time out as soon as a disk is slow. Later ones have the usual time."""
    timeouts_s = []
    quiesce_slow_first = pause.Pause.quiesce_slow_first

    def shortened(self, disks, end_s, meanwhile):
        if timeouts_s:
            end_s = pause.monotonic() + timeouts_s.pop(0)
        return quiesce_slow_first(self, disks, end_s, meanwhile)

    monkeypatch.setattr(pause.Pause, "quiesce_slow_first", shortened)
    return timeouts_s


async def test_other_disks_run_and_are_flushed_while_two_are_slow(tmp_path):
    async with serving_cluster(tmp_path) as cluster:
        quorum = cluster.count_flushes("quorum")
        finish_data = await cluster.begin_long_write("data")
        finish_logs = await cluster.begin_long_write("logs")
        snapshot = cluster.request("snapshot")
        await cluster.until_paused("data", "logs")
        await cluster.write("quorum", b"vote")
        await finish_data()
        flushes = quorum.unpaused_flushes
        await cluster.live.until(lambda: quorum.unpaused_flushes > flushes + 1)
        await cluster.write("quorum", b"last")
        await finish_logs()
        await snapshot
        assert quorum.paused_flushes
    assert cluster.first_bytes("@one") == [b"last", b"long", b"long"]


@pytest.mark.slow
async def test_disk_that_becomes_slow_during_the_wait_is_awaited_too(tmp_path):
    async with serving_cluster(tmp_path) as cluster:
        finish_data = await cluster.begin_long_write("data")
        snapshot = cluster.request("snapshot")
        await cluster.until_paused("data")
        finish_logs = await cluster.begin_long_write("logs")
        await finish_data()
        await cluster.until_paused("data", "logs")
        await cluster.write("quorum", b"vote")
        await finish_logs()
        await snapshot
    assert cluster.first_bytes("@one") == [b"vote", b"long", b"long"]


async def test_restore_of_several_disks_waits_for_the_slow_one_alone(tmp_path):
    async with serving_cluster(tmp_path) as cluster:
        await cluster.request("snapshot")
        finish_data = await cluster.begin_long_write("data")
        restore = cluster.request("restore", force=True)
        await cluster.until_paused("data")
        await cluster.write("quorum", b"vote")
        await finish_data()
        await restore
    assert cluster.first_bytes() == [bytes(4)] * 3


async def test_hung_disk_fails_the_snapshot_instead_of_being_left_out(tmp_path, short_attempts):
    short_attempts.append(0)
    async with serving_cluster(tmp_path) as cluster:
        finish_data = await cluster.begin_long_write("data")
        with pytest.raises(ControlError, match='disk "data" still has I/O in progress'):
            await cluster.request("snapshot")
        await cluster.until_paused()
        await finish_data()
    assert not [*tmp_path.glob("*@one*")]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("failed_attempts", "paused"), [(1, ["logs"]), (2, NAMES)], ids=["again", "together"]
)
async def test_command_that_begins_after_the_request_does_not_fail_it(
    tmp_path, monkeypatch, short_attempts, failed_attempts, paused
):
    """The snapshot would have held back this command if it had paused all disks immediately."""
    short_attempts.extend([0] * failed_attempts)
    shortened = pause.Pause.quiesce_slow_first
    finishers = []
    flushes_by_attempt = []  # at its end

    async def begin_write_first(*arguments):
        if not finishers:
            finishers.append(await cluster.begin_long_write("logs"))
        busy = await shortened(*arguments)
        flushes_by_attempt.append(quorum.unpaused_flushes)
        return busy

    monkeypatch.setattr(pause.Pause, "quiesce_slow_first", begin_write_first)
    async with serving_cluster(tmp_path) as cluster:
        quorum = cluster.count_flushes("quorum")
        snapshot = cluster.request("snapshot")
        await cluster.live.until(lambda: len(flushes_by_attempt) == failed_attempts)
        await cluster.until_paused()
        await cluster.until_paused(*paused)
        assert quorum.unpaused_flushes > flushes_by_attempt[-1]
        await finishers[0]()
        await snapshot
    assert cluster.first_bytes("@one") == [bytes(4), bytes(4), b"long"]


async def test_hung_flush_pauses_the_disks_only_once(tmp_path, monkeypatch):
    shorten_pauses(monkeypatch, 0.05)
    async with serving_cluster(tmp_path) as cluster:
        data = cluster.count_flushes("data")
        data.gate.clear()
        with pytest.raises(ControlError, match="still has I/O in progress"):
            await cluster.request("snapshot")
        data.gate.set()
        assert data.paused_flushes <= 1


@asynccontextmanager
async def hanging_snapshot(monkeypatch, cluster, *, fails):
    """Yield a request whose first disk hangs during the block, once the others have a snapshot."""
    responds, take_snapshot = Event(), snapshot_request.take_snapshot
    pauses, resume_at_limit = [], pause.Pause.resume_at_limit

    def take(image, *arguments, **options):
        if image.stem == NAMES[0]:
            responds.wait()
            if fails:
                raise StorageError(StorageFault.MEDIUM, "failed")
        return take_snapshot(image, *arguments, **options)

    def note(self, disk):
        pauses.append(self)
        resume_at_limit(self, disk)

    monkeypatch.setattr(snapshot_request, "take_snapshot", take)
    monkeypatch.setattr(pause.Pause, "resume_at_limit", note)
    request = cluster.request("snapshot")
    try:
        await cluster.live.until(lambda: len(pauses) == 2)
        yield request
    finally:
        responds.set()


def shorten_limit(monkeypatch):
    """Let the pause's limit have passed once the disks are quiesced and flushed."""
    quiesce = pause.Pause.quiesce

    async def shortened(self, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(pause, "QUIESCE_TIMEOUT_S", 0)
            return await quiesce(self, *arguments)

    monkeypatch.setattr(pause.Pause, "quiesce", shortened)


@pytest.mark.parametrize("fails", [False, True])
async def test_disks_with_their_snapshot_resume_at_the_limit(tmp_path, monkeypatch, fails):
    shorten_limit(monkeypatch)
    async with serving_cluster(tmp_path) as cluster:
        cluster.live.allowed_error = "snapshot_not_undone"
        await cluster.write("data", b"old!")
        async with hanging_snapshot(monkeypatch, cluster, fails=fails) as snapshot:
            await cluster.until_paused("quorum")
            await cluster.write("data", b"new!")
        if fails:
            with pytest.raises(ControlError, match=r'"quorum": failed.*: (data, logs|logs, data)$'):
                await snapshot
        else:
            await snapshot
        await cluster.until_paused()
    assert (tmp_path / "data@one.img").read_bytes()[:4] == b"old!"
    assert (tmp_path / "data.img").read_bytes()[:4] == b"new!"
    assert (tmp_path / "quorum@one.img").exists() is not fails


async def test_failure_within_the_limit_undoes_all_snapshots(tmp_path, monkeypatch):
    monkeypatch.setattr(pause, "QUIESCE_TIMEOUT_S", 600)
    async with serving_cluster(tmp_path) as cluster:
        async with hanging_snapshot(monkeypatch, cluster, fails=True) as snapshot:
            await cluster.until_paused(*NAMES)
        with pytest.raises(ControlError, match=r"failed$"):
            await snapshot
    assert not [*tmp_path.glob("*@one.img")]


async def test_disk_does_not_resume_while_its_snapshot_is_undone(tmp_path, monkeypatch):
    shorten_limit(monkeypatch)
    async with serving_cluster(tmp_path) as cluster:
        disks = cluster.live.app._disks
        async with pause.quiesced(disks, NAMES) as paused:
            for name in ("data", "logs"):
                paused.resume_at_limit(disks.by_name[name])
            assert paused.keep(disks.by_name["data"])
            await cluster.until_paused("quorum", "data")
            assert not paused.keep(disks.by_name["logs"])
