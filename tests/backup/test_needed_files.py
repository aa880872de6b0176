"""Jobs keep the parents of detached images, and the last snapshots of all of their disks."""

import shlex

import pytest

from pyiscsi_target.admin.jobs import snapshot_job
from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.tables.backup_jobs import SnapshotJobConfig
from pyiscsi_target.disks.identity import known_images
from pyiscsi_target.state.store import StateError
from pyiscsi_target.storage.images.snapshots import list_snapshots
from pyiscsi_target.storage.snapshot_names import parse_snapshot_path
from tests.support.frontends.commands import change, fails, succeeds
from tests.support.servers.live import MIB, config_of, serving

DISKS = {name: {"path": f"{name}/{name}.vhdx", "size": 4 * MIB} for name in ("data", "log")}


class Site:
    def __init__(self, directory):
        self.directory = directory / "lab"
        self.file = self.directory / "config.toml"
        self.usb, self.vault = directory / "usb", directory / "vault"
        for folder in (self.usb, *(self.directory / name for name in DISKS)):
            folder.mkdir(parents=True)

    def serving(self):
        folders = [str(self.directory), str(self.vault)]
        config = config_of(self.directory, disks=DISKS, server={"parent_folders": folders})
        return serving(config, self.directory)

    async def run_job(self, keep=1):
        jobs = {"auto": SnapshotJobConfig(disks=tuple(DISKS), keep=keep)}
        config = load_config(self.file).model_copy(update={"snapshot_jobs": jobs})
        return await snapshot_job.run_snapshot_job("auto", config, self.file, lambda report: None)

    async def back_up(self, keep=1):
        await change(
            self.file, "backup", self.vault, "--format=vhdx", "--disk=data", f"--keep={keep}"
        )

    def snapshots(self, disk="data"):
        return [one.path for one in list_snapshots(self.directory / DISKS[disk]["path"])]

    def names(self, disk):
        return [parse_snapshot_path(path).name for path in self.snapshots(disk)]

    def backup_images(self):
        return sorted(self.vault.glob("2*/config.disks/data.vhdx"))

    async def add_detached_child(self, parent):
        child = self.usb / "child.vhdx"
        await succeeds(
            "disk", "create", child, "--parent", parent, "--parent-folder", self.directory
        )
        await change(self.file, "disk", "attach", child, "--no-target")
        if snapshot := parse_snapshot_path(parent):  # creating the child has exempted it
            await change(self.file, "disk", "change-snapshot", snapshot.name, "data", "--expire")
        await change(self.file, "disk", "detach", "child")
        return child


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def fail_to_read(state):
    raise StateError("damaged")


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("drive", ["unplugged", "present", "unknown"])
@pytest.mark.parametrize("job", ["snapshot", "backup"])
async def test_job_keeps_the_parent_of_a_detached_child_until_that_is_deleted(
    site, monkeypatch, job, drive
):
    run_job, parents = site.run_job, site.snapshots
    if job == "backup":
        run_job, parents = site.back_up, site.backup_images
    async with site.serving():
        await run_job()
        (parent,) = parents()
        child = await site.add_detached_child(parent)
        with monkeypatch.context() as patch:
            if drive == "unplugged":
                site.usb.rename(site.usb.with_name("elsewhere"))
                site.usb.mkdir()  # its mount point
            elif drive == "unknown":
                patch.setattr(known_images, "load_records", fail_to_read)
            await run_job()
        assert parent in parents()
        if drive == "unplugged":
            site.usb.rmdir()
            site.usb.with_name("elsewhere").rename(site.usb)
        child.unlink()
        await run_job()
        assert len(parents()) == 1


async def test_child_of_the_labs_own_backup_is_attached_and_keeps_that_backup(site):
    async with site.serving():
        await site.back_up()
        (parent,) = site.backup_images()
        child = site.directory / "child.vhdx"
        await change(site.file, "disk", "attach", child, "--create", "--parent", parent)
        await site.back_up()
    assert parent in site.backup_images()


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_new", [True, False])
async def test_child_of_another_labs_backup_is_refused_with_the_command_for_a_copy(site, is_new):
    async with site.serving():
        await site.back_up()
    (parent,) = site.backup_images()
    config_of(site.usb, disks={"own": {"path": "ram:", "size": MIB}})
    file, child = site.usb / "config.toml", site.usb / "child.vhdx"
    attach = "disk", "attach", child, "--parent", parent, "--config", file
    if is_new:
        refusal = await fails(*attach, "--create", status=1)
    else:
        await succeeds("disk", "create", child, "--parent", parent)
        refusal = await fails(*attach, status=1)
    assert child.exists() != is_new
    assert [*load_config(file).disks] == ["own"]
    words = shlex.split(refusal.partition("run: pyiscsi-target ")[2])
    assert "--as-copy" in words
    await succeeds(*words)
    assert len(load_config(file).disks) == 2


@pytest.mark.slow
async def test_detached_image_of_a_backup_keeps_no_backups(site):
    async with site.serving():
        for _ in range(2):
            await site.back_up(keep=2)
        image = site.backup_images()[1]
        text = site.file.read_text()
        site.file.write_text(f"{text}\n[disks.look]\npath = '{image}'\nread_only = true\n")
        await succeeds("reload", site.file)
        await change(site.file, "disk", "detach", "look")
        for _ in range(2):
            await site.back_up(keep=2)
    assert len(backups_in(site.vault)) == 2


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("cause", ["low on space", "unplugged"])
async def test_job_keeps_its_last_snapshot_of_all_disks(site, monkeypatch, cause):
    take = snapshot_job._take
    async with site.serving() as live:
        live.allowed_error = "disk_file_lost"
        await site.run_job()
        (complete,) = site.snapshots()
        with monkeypatch.context() as patch:
            patch.setattr(snapshot_job, "_take", lambda disks, *rest: take(["data"], *rest))
            log, away = site.directory / "log", site.directory / "away"
            if cause == "unplugged":
                log.rename(away)
            for _ in range(2):
                await site.run_job()
            if cause == "unplugged":
                away.rename(log)
        assert site.snapshots()[0] == complete
        assert len(site.snapshots()) == 2
        await site.run_job()
        assert [len(site.snapshots(disk)) for disk in DISKS] == [1, 1]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("keep", [3, 1, 2])
async def test_job_spares_its_two_newest_complete_snapshots(site, monkeypatch, keep):
    take = snapshot_job._take
    async with site.serving():
        for _ in range(max(1, keep - 1)):
            await site.run_job(keep)
        with monkeypatch.context() as patch:
            patch.setattr(snapshot_job, "_take", lambda disks, *rest: take(["data"], *rest))
            for _ in range(3):
                await site.run_job(keep)
        await site.run_job(keep)
        complete = [name for name in site.names("log") if name in site.names("data")]
        assert len(complete) == min(keep, 2)
        assert complete == site.names("log")[-2:]
        for _ in range(keep - 1):
            await site.run_job(keep)
        assert site.names("data") == site.names("log")
