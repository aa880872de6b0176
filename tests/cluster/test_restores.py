"""Every restore takes the same steps, so a node never reads a group at two points in time."""

import asyncio
import errno
import json
import os
import shlex
import shutil
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from threading import Event, RLock
from unittest import mock

import pytest

from pyiscsi_target.admin.actions.restore import restore_writing
from pyiscsi_target.admin.control import ask, asking
from pyiscsi_target.admin.handlers import snapshot_request
from pyiscsi_target.admin.handlers import snapshots as snapshot_handlers
from pyiscsi_target.admin.handlers.restore import PIECE
from pyiscsi_target.admin.jobs.snapshot_job import run_snapshot_job
from pyiscsi_target.client import cdbs
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.tables.backup_jobs import SnapshotJobConfig
from pyiscsi_target.disks import restore_marker
from pyiscsi_target.disks.disk import ServedDisk
from pyiscsi_target.disks.operation_locks import current_restore
from pyiscsi_target.state.store import StateError, StateStore
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.support.frontends.commands import command, result_of, succeeds
from tests.support.scenarios.stale_hosts import BLOCK, DISKS, NODE, OTHER, Lab, write
from tests.support.servers.live import MIB
from tests.support.system.io_engines import without_aio

SOURCES = ["snapshot", "backup"]
MONDAY, TUESDAY = ["monday"] * 2, ["tuesday"] * 2


class Database(Lab):
    """Two disks, which have a snapshot and a backup of Monday, and Tuesday's data."""

    def __init__(self, directory, monkeypatch):
        super().__init__(directory, monkeypatch)
        self.monkeypatch = monkeypatch

    async def save(self, source):
        self.live_through("monday")
        self.state.mkdir(exist_ok=True)
        if source == "snapshot":
            await self.run("disk snapshot monday data logs")
            self.words = ["disk", "restore", "monday", *DISKS]
        else:
            await succeeds("backup", self.file, self.directory / "backups")
            self.words = ["backups", "restore", self.directory / "backups", *DISKS]
        self.source = source
        self.live_through("tuesday")

    def image(self, disk):
        return self.directory / f"{disk}.img"

    def live_through(self, day):
        for disk in DISKS:
            self.image(disk).write_bytes(day.encode().ljust(512).ljust(MIB, b"\0"))

    def days(self):
        return [self.image(disk).read_bytes()[:512].strip().decode() for disk in DISKS]

    @asynccontextmanager
    async def serving(self):
        async with super().serving() as live:
            live.allowed_error = "disk_not_ready"
            yield live

    def ready(self):
        return [disk for disk in DISKS if self.unit(disk).why_not_ready() is None]

    def stale(self):
        return {host for disk in self.stored()["disks"].values() for host in disk["stale"]}

    async def restore(self, *options):
        return await command(*self.words, "--config", self.file, *options)

    async def status(self):
        return await asyncio.to_thread(ask, self.state, "status")

    async def follow_alert(self):
        (alert,) = [
            alert for alert in (await self.status())["alerts"] if alert["level"] == "critical"
        ]
        await succeeds(*shlex.split(alert["command"])[1:])

    def before_writing(self, patch, disk, call):
        """Call `call` in a thread just before the data of a disk is replaced."""
        if self.source == "snapshot":
            exchange = ServedDisk.exchange

            async def call_and_exchange(served, change, **options):
                def step(locks):
                    if served.name == disk:
                        call()
                    change(locks)

                await exchange(served, step, **options)

            patch.setattr(ServedDisk, "exchange", call_and_exchange)
            return
        send = restore_writing.send_copy

        def send_copy(incoming, content, *arguments):
            if content.image.disk == disk:
                call()
            send(incoming, content, *arguments)

        patch.setattr(restore_writing, "send_copy", send_copy)

    async def fail_at(self, disk, *options):
        with self.monkeypatch.context() as patch:
            self.before_writing(patch, disk, fail)
            result = await self.restore(*options)
        assert result.exit_code == 1, result.output
        return result.output

    @asynccontextmanager
    async def between_disks(self, *options):
        """Run a restore that waits during the block, after it has written the first disk."""
        is_between, may_continue = Event(), Event()
        with self.monkeypatch.context() as patch:
            self.before_writing(patch, "logs", lambda: (is_between.set(), may_continue.wait()))
            restore = asyncio.create_task(self.restore(*options))
            try:
                await self.live.until(lambda: is_between.is_set() or restore.done())
                assert is_between.is_set(), (await restore).output
                yield
            finally:
                may_continue.set()
                result = await restore
        assert result.exit_code == 0, result.output


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Database(tmp_path, monkeypatch)


def fail(*_):
    raise StorageError(StorageFault.MEDIUM, "the drive has failed")


# While it runs


@pytest.mark.parametrize("source", SOURCES)
async def test_node_can_read_no_disk_until_all_are_restored(lab, source):
    await lab.save(source)
    async with lab.serving() as live, lab.session() as node:
        for lun in (0, 1):
            await node.ready(lun)
            assert (await node.read(lun, 0, 1)).strip() == b"tuesday"
        async with lab.between_disks("--force"):
            assert lab.days() == ["monday", "tuesday"]
            reads = [asyncio.create_task(node.read(lun, 0, 1)) for lun in (0, 1)]
            if source == "snapshot":
                await live.until(lambda: all(lab.unit(disk).tasks.unfinished for disk in DISKS))
                assert not any(reading.done() for reading in reads)
            else:
                results = await asyncio.gather(*reads, return_exceptions=True)
                assert ["NOT READY" in str(result) for result in results] == [True, True]
            status = await lab.status()
            assert [disk["restoring"] for disk in status["disks"]] == [True, True]
            assert not status["problems"]
        await asyncio.gather(*reads, return_exceptions=True)
        for lun in (0, 1):
            await node.ready(lun)
            assert (await node.read(lun, 0, 1)).strip() == b"monday"
            await node.write(lun, 8, bytes(512))
    assert not [*lab.state.glob("*.restoring")]


async def test_write_to_a_disk_that_is_already_restored_makes_its_host_stale(lab):
    await lab.save("backup")
    async with lab.serving(), lab.session() as node:
        await node.ready(0)
        async with lab.between_disks("--connected"):
            assert not (await node.execute(0, cdbs.write_16(8, 1), data_out=BLOCK)).good
        assert lab.stale() == {NODE}


async def test_host_that_logs_in_just_before_the_pause_prevents_the_restore(lab, monkeypatch):
    await lab.save("snapshot")
    flush = snapshot_handlers._flush_early

    async def log_in_and_flush(*arguments):
        await lab.connect()
        await flush(*arguments)

    monkeypatch.setattr(snapshot_handlers, "_flush_early", log_in_and_flush)
    async with lab.serving():
        assert (await result_of(lab.file, *lab.words))["error_kind"] == "in_use"
        assert (lab.days(), lab.ready(), lab.stale()) == (TUESDAY, [*DISKS], set())


@pytest.mark.parametrize("source", SOURCES)
async def test_jobs_and_snapshots_wait_but_a_change_of_access_does_not(lab, monkeypatch, source):
    await lab.save(source)
    monkeypatch.setattr(snapshot_request, "require_schedulable", lambda *_: None)
    config = lab.config.model_copy(
        update={"snapshot_jobs": {"j": SnapshotJobConfig(disks=("data",))}}
    )
    async with lab.serving() as live:
        waiters = live.app._disks.locks._waiters
        async with lab.between_disks():
            job = asyncio.create_task(run_snapshot_job("j", config, lab.file, lambda report: None))
            request = {"snapshot": "later", "disks": [*DISKS]}
            snapshot = asyncio.create_task(asyncio.to_thread(ask, lab.state, "snapshot", **request))
            await live.until(lambda: len(waiters) == 2)
            lab.configure(initiators=[NODE])
            assert (await asyncio.to_thread(ask, lab.state, "reload", max_wait_s=0))["applied"]
        await snapshot
        assert not (await job).errors
    for disk in DISKS:
        assert (lab.directory / f"{disk}@later.img").read_bytes().startswith(b"monday")


async def test_job_that_is_cancelled_while_it_waits_takes_no_snapshot(lab, monkeypatch):
    await lab.save("backup")
    monkeypatch.setattr(snapshot_request, "require_schedulable", lambda *_: None)
    config = lab.config.model_copy(
        update={"snapshot_jobs": {"j": SnapshotJobConfig(disks=("data",))}}
    )
    async with lab.serving() as live:
        async with lab.between_disks():
            job = asyncio.create_task(run_snapshot_job("j", config, lab.file, lambda report: None))
            await live.until(lambda: bool(live.app._disks.locks._waiters))
            job.cancel()
            await asyncio.wait([job])
        await live.until(lambda: not live.app._control.busy)
    assert not list_snapshots(lab.image("data"))


async def test_own_reload_does_not_wait_and_does_not_release_its_disk(lab):
    await lab.save("backup")
    lab.image("data").unlink()
    async with lab.serving():
        lab.configure({**DISKS, "data": {"path": "new.img", "size": MIB}})
        async with lab.between_disks():
            assert lab.unit("data").store.is_ready
            assert not lab.ready()
        assert lab.ready() == [*DISKS]
    assert (lab.directory / "new.img").read_bytes().startswith(b"monday")


async def test_disks_stay_online_while_a_missing_image_is_built(lab, monkeypatch):
    await lab.save("backup")
    lab.image("data").unlink()
    build, ready = restore_writing.standalone_image, []

    def look_and_build(context, *arguments):
        def progress(name):
            ready.append(lab.ready())
            return context.progress(name)

        return build(replace(context, progress=progress), *arguments)

    monkeypatch.setattr(restore_writing, "standalone_image", look_and_build)
    async with lab.serving():
        assert (await lab.restore()).exit_code == 0
        assert (ready, lab.ready()) == ([["logs"]], [*DISKS])


async def test_waiting_snapshot_runs_only_after_the_disks_have_shrunk(lab):
    await lab.save("backup")
    await lab.run("disk resize logs 2MiB")
    lab.configure({**DISKS, "logs": {"path": "logs.img", "size": 2 * MIB}})
    async with lab.serving() as live:
        async with lab.between_disks():
            request = {"snapshot": "later", "disks": ["logs"]}
            snapshot = asyncio.create_task(asyncio.to_thread(ask, lab.state, "snapshot", **request))
            await live.until(lambda: bool(live.app._disks.locks._waiters))
        await snapshot
    assert (lab.directory / "logs@later.img").stat().st_size == MIB


async def test_server_that_starts_between_two_disks_joins_the_restore(lab, monkeypatch):
    await lab.save("backup")
    is_between, may_continue, real_write = Event(), Event(), restore_writing.write

    def write_when_allowed(plan, restore):
        if plan.disk.name == "logs":
            is_between.set()
            may_continue.wait()
        return real_write(plan, restore)

    monkeypatch.setattr(restore_writing, "write", write_when_allowed)
    restore = asyncio.create_task(lab.restore())
    try:
        assert await asyncio.to_thread(is_between.wait, 60)
        async with lab.serving():
            assert not lab.ready()
            may_continue.set()
            assert (await restore).exit_code == 0
            assert (lab.days(), lab.ready()) == (MONDAY, [*DISKS])
    finally:
        may_continue.set()


async def test_online_snapshot_restore_of_three_disks_takes_at_most_40_syncs(lab, monkeypatch):
    names = ["a", "b", "c"]
    lab.configure({name: {"path": f"{name}.vhdx", "size": MIB} for name in names})
    syncs = []

    def counted(sync):
        return lambda descriptor: (syncs.append(descriptor), sync(descriptor))

    with without_aio():
        async with lab.serving():
            await lab.run("disk snapshot monday a b c")
            await lab.leave(await lab.connect())
            await lab.hosts.save()
            with monkeypatch.context() as patch:
                for name in ("fsync", "fdatasync"):
                    patch.setattr(os, name, counted(getattr(os, name)))
                await lab.run("disk restore monday a b c")
    assert 20 < len(syncs) <= 40


# Interruptions


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("source", SOURCES)
async def test_interrupted_restore_has_one_alert_whose_command_completes_it(
    lab, source, is_running
):
    await lab.save(source)
    if not is_running:
        output = await lab.fail_at("logs")
    async with lab.serving():
        if is_running:
            output = await lab.fail_at("logs")
        assert (lab.days(), lab.ready()) == (["monday", "tuesday"], [])
        assert (await lab.status())["alerts"][0]["command"] in output
        node = await lab.live.connect()
        await node.log_in(initiator=NODE)
        async with lab.live.responding():
            await lab.follow_alert()
        assert (lab.days(), lab.ready()) == (MONDAY, [*DISKS])
        await node.ready()
        assert not await write(node)
        assert "disk_not_ready" not in str(lab.alerts())


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("source", SOURCES)
async def test_repeated_restore_raises_no_alert_while_it_runs(lab, source):
    await lab.save(source)
    await lab.fail_at("logs")
    async with lab.serving(), lab.between_disks():
        assert not lab.alerts()


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("source", SOURCES)
async def test_restore_that_has_changed_nothing_leaves_the_disks_online_and_nobody_stale(
    lab, source, is_running
):
    await lab.save(source)
    async with lab.serving():
        await lab.leave(await lab.connect(OTHER))
        lab.live.make_stale(OTHER)
        await lab.leave(await lab.connect())
    if not is_running:
        await lab.fail_at("data")
    async with lab.serving():
        if is_running:
            await lab.fail_at("data")
        assert (lab.days(), lab.ready(), lab.stale()) == (TUESDAY, [*DISKS], {OTHER})
        assert await write(await lab.connect())
    assert not [*lab.state.glob("*.restoring")]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("source", SOURCES)
async def test_repetition_that_has_changed_nothing_keeps_the_disks_offline(lab, source):
    await lab.save(source)
    async with lab.serving():
        await lab.fail_at("logs")
        await lab.fail_at("data")
        assert not lab.ready()
        await lab.follow_alert()


@pytest.mark.parametrize("step", ["snapshot", "missing image"])
async def test_failure_just_after_the_first_rename_keeps_the_disks_offline(lab, monkeypatch, step):
    await lab.save("snapshot" if step == "snapshot" else "backup")
    if step == "snapshot":
        copy = snapshots.copy_file
        monkeypatch.setattr(
            snapshots, "copy_file", lambda *paths, **options: fail(copy(*paths, **options))
        )
    else:
        lab.image("data").unlink()
        monkeypatch.setattr(restore_writing, "announce_new_image", fail)
    async with lab.serving():
        assert (await lab.restore()).exit_code == 1
        assert (lab.days(), lab.ready()) == (["monday", "tuesday"], [])


async def test_restored_disk_that_is_empty_stays_offline_too(lab):
    await lab.save("snapshot")
    snapshot = lab.directory / "data@monday.img"
    snapshot.chmod(0o600)
    snapshot.write_bytes(bytes(MIB))
    await lab.fail_at("logs")
    async with lab.serving():
        assert not lab.ready()


async def test_alert_is_one_even_if_an_image_is_still_missing(lab, monkeypatch):
    await lab.save("backup")
    lab.image("logs").unlink()
    async with lab.serving():
        with monkeypatch.context() as patch:
            patch.setattr(restore_writing, "standalone_image", fail)
            assert (await lab.restore()).exit_code == 1
        await lab.follow_alert()
        assert lab.days() == MONDAY


@pytest.mark.parametrize("has_written", [False, True])
async def test_command_that_dies_leaves_the_disks_offline_only_if_it_has_written(lab, has_written):
    await lab.save("backup")

    def die():
        current_restore.set("1")
        with (
            asking(lab.state, "begin_restore", disks=[*DISKS], arguments={}),
            asking(lab.state, "restore_disk", disk="data", size_bytes=MIB) as (_, incoming),
        ):
            if has_written:
                incoming.send(PIECE.pack(0, 512, 0, 0, 512) + bytes(512))

    async with lab.serving() as live:
        await asyncio.to_thread(die)
        await live.until(lambda: not live.app._control.busy)
        assert lab.ready() == ([] if has_written else [*DISKS])


async def test_server_that_stops_keeps_the_markers_of_a_running_command(lab):
    await lab.save("backup")
    current_restore.set("1")
    begin = asking(lab.state, "begin_restore", disks=[*DISKS], arguments={})
    with ExitStack() as connection:
        async with lab.serving():
            await asyncio.to_thread(connection.enter_context, begin)
    assert len([*lab.state.glob("*.restoring")]) == len(DISKS)


async def test_snapshot_restore_is_completed_after_a_rename(lab):
    await lab.save("snapshot")
    await lab.fail_at("logs")
    await lab.run("disk rename logs journal")
    lab.config = load_config(lab.file)
    async with lab.serving() as live:
        await lab.follow_alert()
        assert not live.app.disks_not_ready()


@pytest.mark.parametrize(
    "content",
    [
        "",
        "\0[",
        '{"arguments": 7}',
        json.dumps({"stage": "waiting", "command": 7, "id": "00", "file": None}),
        json.dumps({"stage": "written", "arguments": {"folder": "backups", "disk": [*DISKS]}}),
    ],
)
async def test_earlier_or_damaged_marker_keeps_its_disk_offline_until_a_restore(lab, content):
    await lab.save("snapshot")
    (lab.state / "data.restoring").write_text(content)
    async with lab.serving():
        assert lab.ready() == ["logs"]
        assert "interrupted" in lab.alerts()[0]["text"]
        await lab.run("disk restore monday data --alone")
        assert lab.ready() == [*DISKS]


async def test_restore_waits_for_a_running_attempt_to_open_its_disk(lab, monkeypatch):
    """A cancelled attempt's thread would continue, and lock the image against the restore."""
    await lab.save("snapshot")
    await lab.fail_at("logs")
    may_finish, results, stop = asyncio.Event(), [], ServedDisk.stop_retrying

    async def slow_open(*_):
        await may_finish.wait()
        results.append(lab.days())
        fail()

    async def stop_and_let_finish(disk):
        asyncio.get_running_loop().call_later(0.01, may_finish.set)
        return await stop(disk)

    async with lab.serving() as live:
        disk = live.app._disks.by_name["logs"]
        await disk.stop_retrying()
        with monkeypatch.context() as patch:
            patch.setattr(disk, "open", slow_open)
            disk.start_opening()
            await live.until(disk._attempt.locked)
        monkeypatch.setattr(disk, "stop_retrying", lambda: stop_and_let_finish(disk))
        await lab.follow_alert()
    assert results == [["monday", "tuesday"]]


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("source", SOURCES)
async def test_kill_at_any_point_leaves_all_disks_offline_or_at_one_point_in_time(
    tmp_path, monkeypatch, source, is_running
):
    (directory := tmp_path / "lab").mkdir()
    lab = Database(directory, monkeypatch)
    await lab.save(source)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(lab.serving())
        await lab.leave(await lab.connect())
        await lab.hosts.save()
        if not is_running:
            await stack.aclose()
        with killed_trees(directory, tmp_path / "kills") as states:
            assert (await lab.restore()).exit_code == 0
    outcomes = set()
    for state in states:
        shutil.rmtree(directory)
        state.rename(directory)
        async with lab.serving():
            outcomes.add((*lab.days(), len(lab.ready())))
            assert lab.stale() == {NODE} or lab.days() == TUESDAY
            if not lab.ready():
                await lab.follow_alert()
                assert (lab.days(), lab.ready()) == (MONDAY, [*DISKS])
    online = {outcome for outcome in outcomes if outcome[2]}
    assert online == {(*TUESDAY, 2), (*MONDAY, 2)}
    assert ("monday", "tuesday", 0) in outcomes


@contextmanager
def killed_trees(directory, copies):
    """Copy a directory at each sync and after each rename or deletion, and yield the copies."""
    found, lock = [], RLock()

    def then_copy(call):
        def called(*arguments, **options):
            with lock:
                call(*arguments, **options)
                found.append(copies / str(len(found)))
                shutil.copytree(directory, found[-1], ignore=shutil.ignore_patterns("control"))

        return called

    names = ("fsync", "fdatasync", "rename", "replace", "unlink")
    calls = {name: then_copy(getattr(os, name)) for name in names}
    with without_aio(), mock.patch.dict(vars(os), calls):
        yield found


# Hosts and the state directory


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("is_unmounted", [False, True])
async def test_idle_node_of_a_lost_image_is_stale_unless_it_has_unmounted(
    lab, source, is_unmounted
):
    lab.configure(luns={0: "data"})
    await lab.save(source)
    lab.words.remove("logs")
    lab.image("data").unlink()
    option = "--force" if source == "snapshot" else "--connected"
    async with lab.serving(), lab.session() as node:
        result = await lab.restore(*([option] if is_unmounted else []))
        assert result.exit_code == 0, result.output
        await node.ready(0)
        await node.read(0, 0, 1)
        assert lab.stale() == (set() if is_unmounted else {NODE})
        assert [*lab.unit().stale_hosts.causes] == [*lab.stale()]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("source", SOURCES)
async def test_restore_is_refused_if_the_hosts_cannot_be_saved(
    lab, monkeypatch, source, is_running
):
    save = StateStore.save

    def save_others(store, name, document):
        if name == "hosts":
            raise StateError("Read-only file system")
        save(store, name, document)

    await lab.save(source)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(lab.serving())
        await lab.leave(await lab.connect())
        if not is_running:
            await stack.aclose()
        with monkeypatch.context() as patch:
            patch.setattr(StateStore, "save", save_others)
            result = await lab.restore()
        assert (result.exit_code, lab.days()) == (1, TUESDAY)
        assert "nothing was restored: Read-only" in result.output
        if is_running:
            assert await write(await lab.connect())


async def test_record_of_hosts_exists_from_the_first_start(lab):
    async with lab.serving():
        assert lab.stored()["given"] == []


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_snapshots_are_restored_without_space_for_markers(lab, monkeypatch, is_interrupted):
    def no_space(path, flags):
        raise OSError(errno.ENOSPC, "No space left on device")

    await lab.save("snapshot")
    monkeypatch.setattr(restore_marker, "open_for_owner", no_space)
    async with lab.serving():
        if is_interrupted:
            await lab.fail_at("logs")
            assert not lab.ready()
            await lab.follow_alert()
        else:
            assert (await lab.restore()).exit_code == 0
        assert (lab.days(), lab.ready()) == (MONDAY, [*DISKS])
