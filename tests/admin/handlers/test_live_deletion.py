"""Changing snapshots while initiators write, including kills, power cuts and full drives."""

import asyncio
import filecmp
import random
import shutil
from contextlib import asynccontextmanager, nullcontext, suppress
from itertools import count
from tempfile import TemporaryDirectory

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.admin.control.messages import on_progress
from pyiscsi_target.admin.handlers import live_deletion
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.images import merge, snapshots
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import list_snapshots
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.snapshot_names import snapshot_path
from pyiscsi_target.util.errors import ExpectedError
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.images import content_of
from tests.support.storage.killed_states import killed_states
from tests.support.system.power_cut import power_cut
from tests.support.system.small_file_system import remount, small_file_system

SIZE = 4 * MIB
RECORD_BYTES = 4096
POSITIONS = pytest.mark.parametrize(
    ("name", "newer"),
    [("two", ()), ("one", ()), ("two", ("three",))],
    ids=["newest", "oldest", "middle"],
)
SUFFIXES = pytest.mark.parametrize("suffix", [".vhdx", ".vhd"])


class Lab:
    """A served disk to which a host writes numbered records with FUA."""

    def __init__(self, live, peer, image):
        self.live, self.peer, self.image = live, peer, image
        self.acknowledged: list[tuple[int, int]] = []  # (offset, number)
        self.snapshots: dict[str, list[tuple[int, int]]] = {}
        self._random = random.Random(1)

    async def request(self, request, name, **arguments):
        directory = self.live.app.running.config.server.state_dir
        options = {"disks": ["data"], "snapshot": name, **arguments}
        async with self.peer.responding() if request == "restore" else nullcontext():
            await asyncio.to_thread(ask, directory, request, **options)

    async def write(self):
        offset = self._random.randrange(0, SIZE, 9 * RECORD_BYTES)
        number = len(self.acknowledged) + 1
        cdb = bytearray(write_16(offset // 512, RECORD_BYTES // 512))
        cdb[1] |= 0x08  # FUA
        done = await self.peer.command(bytes(cdb), data=number.to_bytes(8) * (RECORD_BYTES // 8))
        if done.status:
            raise ExpectedError("the write failed")
        self.acknowledged.append((offset, number))

    async def take(self, name):
        await self.request("snapshot", name)
        self.snapshots[name] = [*self.acknowledged]
        for _ in range(6):
            await self.write()

    async def delete_under_load(self, name, on_write=lambda: None):
        deleting = asyncio.create_task(self.request("delete-snapshot", name))
        try:
            while not deleting.done():
                await self.write()
                on_write()
        finally:
            await deleting

    async def check_served(self):
        for offset, number in dict(self.acknowledged).items():
            done = await self.peer.command(read_16(offset // 512, 1), read_bytes=512)
            assert done.data == number.to_bytes(8) * 64

    def check_files(self, image, writes, deleted):
        """The image has the first `writes` records or the next; other snapshots are unchanged."""
        content, expected = content_of(image), content_with(self.acknowledged[:writes])
        for offset in range(0, SIZE, 512) if content != expected else ():
            sector = content[offset : offset + 512]
            if sector != expected[offset : offset + 512]:
                assert sector == sector[:8] * 64
                assert int.from_bytes(sector[:8]) > writes
        for one in list_snapshots(image):
            if one.name != deleted or one.is_intact:
                assert content_of(one.path) == content_with(self.snapshots[one.name])
        assert {*self.snapshots} - {one.name for one in list_snapshots(image)} <= {deleted}

    def check_recovery(self, image, writes, deleted):
        self.check_files(image, writes, deleted)
        if snapshot_path(image, deleted).exists():
            delete_snapshot(image, deleted)
            self.check_files(image, writes, deleted)


def content_with(records):
    content = bytearray(SIZE)
    for offset, number in records:
        content[offset : offset + RECORD_BYTES] = number.to_bytes(8) * (RECORD_BYTES // 8)
    return content


@asynccontextmanager
async def lab_with_snapshots(directory, image, *more):
    for path in (directory, image.parent):
        path.mkdir(exist_ok=True)
    config = config_of(directory, disks={"data": {"path": str(image), "size": SIZE}})
    async with serving(config, directory) as live:
        lab = Lab(live, await live.log_in(), image)
        await lab.write()
        for name in ("one", "two", *more):
            await lab.take(name)
        yield lab


def write_after_each_batch(lab, monkeypatch):
    """Make a host write while the first pass is at each batch, and make the batches small."""
    copy_all = merge.Merge.copy_all

    async def with_writes(self, after_batch):
        async def write():
            await lab.write()
            await after_batch()

        await copy_all(self, write)
        await lab.write()

    monkeypatch.setattr(merge, "_BATCH_EXTENTS", 2)
    monkeypatch.setattr(merge.Merge, "copy_all", with_writes)


@pytest.mark.slow
@SUFFIXES
async def test_host_writes_during_a_merge_are_served_and_kept(tmp_path, suffix, monkeypatch):
    """The chain is at its limit, so no temporary snapshot could be taken."""
    async with lab_with_snapshots(tmp_path, tmp_path / f"data{suffix}") as lab:
        monkeypatch.setattr(snapshots, "MAX_DEPTH", 3)
        write_after_each_batch(lab, monkeypatch)
        for name in ("one", "two"):
            await lab.request("delete-snapshot", name)
            await lab.check_served()
    assert await asyncio.to_thread(content_of, lab.image) == content_with(lab.acknowledged)
    assert [*tmp_path.glob("data*")] == [lab.image]


@pytest.mark.slow
async def test_deletion_ends_although_the_host_writes_faster_than_the_merge(tmp_path, monkeypatch):
    copy_batch = merge.Merge._copy_batch

    async def slowly(self, batch):
        await asyncio.sleep(0.02)
        await copy_batch(self, batch)

    monkeypatch.setattr(merge, "_BATCH_EXTENTS", 1)
    monkeypatch.setattr(merge.Merge, "_copy_batch", slowly)
    monkeypatch.setattr(live_deletion, "PAUSE_S", 0.05)
    async with lab_with_snapshots(tmp_path, tmp_path / "data.vhdx") as lab:
        lab._random.randrange = lambda *_: random.randrange(0, SIZE // 8, 9 * RECORD_BYTES)
        await lab.delete_under_load("two")
    assert await asyncio.to_thread(content_of, lab.image) == content_with(lab.acknowledged)


@pytest.mark.exhaustive(after=1)
@pytest.mark.slow(after=1)
@SUFFIXES
async def test_cancelled_deletion_can_be_resumed_but_not_restored(tmp_path, suffix, monkeypatch):
    def cancel(done_bytes, total_bytes):
        raise ExpectedError("cancelled")

    async def endless(self, after_batch):
        while True:
            await after_batch()

    async with lab_with_snapshots(tmp_path, tmp_path / f"data{suffix}") as lab:
        before = [one.taken_s for one in list_snapshots(lab.image)]
        with monkeypatch.context() as slow:
            slow.setattr(merge.Merge, "copy_all", endless)
            token = on_progress.set(lambda done, total: total > 1 and cancel(done, total))
            with pytest.raises(ControlError, match=r"cancelled.*partly deleted"):
                await lab.request("delete-snapshot", "two")
            on_progress.reset(token)
        assert [one.taken_s for one in list_snapshots(lab.image)] == before
        with pytest.raises(StorageError, match="partly deleted"):  # and no longer locked
            open_image(snapshot_path(lab.image, "two"), read_only=True)
        with pytest.raises(ControlError, match="deletion was interrupted"):
            await lab.request("restore", "two", force=True)
        await lab.delete_under_load("two")
    await asyncio.to_thread(lab.check_files, lab.image, len(lab.acknowledged), "two")


@pytest.mark.slow
async def test_snapshot_that_is_in_use_is_left_intact(tmp_path):
    async with lab_with_snapshots(tmp_path, tmp_path / "data.vhdx") as lab:
        async with open_image(snapshot_path(lab.image, "two"), read_only=True):
            for name in ("one", "two"):
                with pytest.raises(ControlError, match=r"in use by another process$"):
                    await lab.delete_under_load(name)
        assert all(one.is_intact for one in list_snapshots(lab.image))
        await lab.check_served()


@pytest.mark.exhaustive(after=1)
@SUFFIXES
async def test_deletion_that_would_fill_the_drive_changes_nothing(tmp_path, suffix):
    with small_file_system(tmp_path) as mounted:
        async with lab_with_snapshots(tmp_path, mounted / f"data{suffix}") as lab:
            for lba in range(0, SIZE // 512, 512):
                assert not (
                    await lab.peer.command(write_16(lba, 512), data=b"x" * (1 << 18))
                ).status
            await lab.request("snapshot", "three")
            (mounted / "filler").write_bytes(bytes(shutil.disk_usage(mounted).free - 3 * MIB))
            for dry_run in (True, False):
                with pytest.raises(ControlError, match=r"not enough space.*it needs"):
                    await lab.request("delete-snapshot", "two", dry_run=dry_run)
            assert all(one.is_intact for one in list_snapshots(lab.image))
            await lab.write()
            await lab.request("delete-snapshot", "three")  # it only overwrites
            await lab.request("restore", "two", force=True)
            await lab.request("delete-snapshot", "two")


def check_interrupted_switch(lab, image, request):
    """The disk has all records, or has been restored. Repeating the request leaves nothing."""
    before = content_with(lab.acknowledged)
    after = before if request == "snapshot" else content_with(lab.snapshots["one"])
    assert content_of(image) in (before, after)
    for one in list_snapshots(image):
        assert content_of(one.path) == content_with(lab.snapshots.get(one.name, lab.acknowledged))
    if request == "restore":
        snapshots.restore_snapshot(image, "one")
    snapshots.take_snapshot(image, "last")
    assert content_of(image) == after
    assert not [*image.parent.glob(f".{image.name}.tmp*")]


SWITCHES = pytest.mark.parametrize(
    ("request_name", "name"), [("snapshot", "new"), ("restore", "one")]
)


@pytest.mark.exhaustive
@SUFFIXES
@SWITCHES
async def test_kill_at_any_step_of_a_snapshot_or_restore_loses_nothing(
    tmp_path, suffix, request_name, name, monkeypatch
):
    # The states are copied without subdirectories.
    monkeypatch.setattr(
        snapshots, "TemporaryDirectory", lambda **_: TemporaryDirectory(dir=tmp_path)
    )
    image = tmp_path / "images" / f"data{suffix}"
    async with lab_with_snapshots(tmp_path, image) as lab:
        with killed_states(image.parent, tmp_path / "k") as states:
            await lab.request(request_name, name, force=True)
    assert len(states) > 10
    for state in states:
        if (link := snapshot_path(state / image.name, "new")).exists():
            relink_if_equal(state / image.name, link)
        await asyncio.to_thread(check_interrupted_switch, lab, state / image.name, request_name)
        shutil.rmtree(state)


def relink_if_equal(image, link):
    """Restore a hard link that copying the directory has lost."""
    if filecmp.cmp(image, link, shallow=False):
        link.unlink()
        link.hardlink_to(image)


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@SUFFIXES
@SWITCHES
async def test_power_cut_at_any_flush_of_a_snapshot_or_restore_loses_nothing(
    tmp_path, suffix, request_name, name
):
    with small_file_system(tmp_path, size_bytes=128 * MIB) as mounted:
        for at_flush in count(1):
            image = mounted / str(at_flush) / f"data{suffix}"
            async with lab_with_snapshots(tmp_path / str(at_flush), image) as lab:
                lab.live.allowed_error = ""
                with power_cut(mounted, at_flush) as flushes, suppress(ControlError):
                    await lab.request(request_name, name, force=True)
            if len(flushes) < at_flush:
                break
            remount(mounted)
            await asyncio.to_thread(check_interrupted_switch, lab, image, request_name)
            shutil.rmtree(image.parent)
    assert at_flush > 5


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@SUFFIXES
@POSITIONS
async def test_kill_at_any_step_of_a_deletion_under_load_loses_nothing(
    tmp_path, suffix, name, newer, monkeypatch
):
    image = tmp_path / "images" / f"data{suffix}"
    async with lab_with_snapshots(tmp_path, image, *newer) as lab:
        before, states_at_write, write = len(lab.acknowledged), list[int](), lab.write

        async def noted():
            await write()
            states_at_write.append(len(states))

        lab.write = noted
        with monkeypatch.context() as loaded, killed_states(image.parent, tmp_path / "k") as states:
            write_after_each_batch(lab, loaded)
            await lab.request("delete-snapshot", name)
    assert len(states_at_write) > 2
    for number, state in enumerate(states):
        writes = before + sum(made <= number for made in states_at_write)
        await asyncio.to_thread(lab.check_recovery, state / image.name, writes, name)
        shutil.rmtree(state)


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@SUFFIXES
@POSITIONS
async def test_power_cut_at_any_flush_of_a_deletion_under_load_loses_nothing(
    tmp_path, suffix, name, newer, monkeypatch
):
    with small_file_system(tmp_path, size_bytes=128 * MIB) as mounted:
        for at_flush in count(1):
            image = mounted / str(at_flush) / f"data{suffix}"
            async with lab_with_snapshots(tmp_path / str(at_flush), image, *newer) as lab:
                lab.live.allowed_error = ""
                writes, write = len(lab.acknowledged), lab.write

                async def noted():
                    nonlocal writes
                    await write()  # noqa: B023
                    writes += len(flushes) < at_flush  # noqa: B023 - later ones are not real

                lab.write = noted
                with monkeypatch.context() as loaded, power_cut(mounted, at_flush) as flushes:
                    write_after_each_batch(lab, loaded)
                    with suppress(ControlError):
                        await lab.request("delete-snapshot", name)
            if len(flushes) < at_flush:
                break
            remount(mounted)
            await asyncio.to_thread(lab.check_recovery, image, writes, name)
            shutil.rmtree(image.parent)
    assert at_flush > 10
