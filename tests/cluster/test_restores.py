"""Every restore takes the same steps, so a node never reads a group at two points in time."""

import asyncio
import errno
import os
from contextlib import AsyncExitStack
from dataclasses import replace
from threading import Event

import pytest

from pyiscsi_target.admin.actions.restore import writing as restore_writing
from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.handlers import snapshots as snapshot_handlers
from pyiscsi_target.admin.jobs.snapshot_job import run_snapshot_job
from pyiscsi_target.client import cdbs
from pyiscsi_target.config.tables.backup_jobs import SnapshotJobConfig
from pyiscsi_target.disks import served
from pyiscsi_target.disks.stored import restore_marker
from pyiscsi_target.state.store import StateError, StateStore
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.support.frontends.commands import result_of
from tests.support.scenarios.restores import MONDAY, SOURCES, TUESDAY, Database
from tests.support.scenarios.stale_hosts import BLOCK, DISKS, NODE, write
from tests.support.servers.live import MIB
from tests.support.system.io_engines import without_aio


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Database(tmp_path, monkeypatch)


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
                assert await node.inquiry(0)  # the pause has ended, so the node keeps its path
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


@pytest.mark.parametrize("source", SOURCES)
async def test_restore_is_refused_as_in_use_while_a_host_is_connected(lab, source):
    await lab.save(source)
    async with lab.serving() as live:
        await lab.connect()
        async with live.responding():
            assert (await result_of(lab.file, *lab.words))["error_kind"] == "in_use"
        assert lab.days() == TUESDAY


async def test_host_that_logs_in_just_before_the_pause_prevents_the_restore(lab, monkeypatch):
    await lab.save("snapshot")
    flush = snapshot_handlers.flush_early

    async def log_in_and_flush(*arguments):
        await lab.connect()
        await flush(*arguments)

    monkeypatch.setattr(snapshot_handlers, "flush_early", log_in_and_flush)
    async with lab.serving():
        assert (await result_of(lab.file, *lab.words))["error_kind"] == "in_use"
        assert (lab.days(), lab.ready(), lab.stale()) == (TUESDAY, [*DISKS], set())


@pytest.mark.parametrize("source", SOURCES)
async def test_jobs_and_snapshots_wait_but_a_change_of_access_does_not(lab, monkeypatch, source):
    await lab.save(source)
    monkeypatch.setattr(snapshots, "require_schedulable", lambda *_: None)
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
    monkeypatch.setattr(snapshots, "require_schedulable", lambda *_: None)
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
    monkeypatch.setattr(served, "BATCH_S", 3600)  # on a busy machine, its timer would add saves
    syncs = []

    def counted(sync):
        def count_and_sync(descriptor):
            if not os.readlink(f"/proc/self/fd/{descriptor}").endswith(".gz.new"):  # the history
                syncs.append(descriptor)
            sync(descriptor)

        return count_and_sync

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
