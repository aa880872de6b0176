"""A share that hangs, in each of its roles, next to the disk "data" on a healthy drive."""

import asyncio
import json

import pytest

from pyiscsi_target.admin.actions.disk_inventory import read_inventory
from pyiscsi_target.admin.actions.disks.web_images import (
    free_images,
    list_directories,
    usable_directory,
)
from pyiscsi_target.admin.jobs.snapshot_job import run_snapshot_job
from pyiscsi_target.app import ownership
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.dependents.lookup import Dependents
from pyiscsi_target.disks.disk import ServedDisk
from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.util.deadlines import SPIN_UP_S
from pyiscsi_target.web.drives import list_drives
from tests.support.frontends.commands import command, fails, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.system.hung_share import hung_share

ONE_WAIT_S = 1.5 * SPIN_UP_S  # also the limit of a snapshot's checks
SKIPPED = "The search for children has skipped"


def new_image(path):
    path.parent.mkdir(exist_ok=True)
    create_image(path, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, MIB))
    return path


class Lab:
    def __init__(self, directory):
        self.directory, self.nas = directory / "lab", directory / "nas"
        self.directory.mkdir()
        self.file = self.directory / "config.toml"
        self.data = new_image(self.directory / "disks" / "data.vhdx")
        self.snapshot = self.data.with_stem("data@one")
        self.golden = new_image(self.nas / "golden.vhdx")
        self.configure()

    def configure(self, server=None, **disks):
        disks = {**disks, "data": {"path": str(self.data)}}
        server = {"parent_folders": [str(self.nas)], **(server or {})}
        return config_of(self.directory, disks=disks, server=server)

    def add_child_of_golden(self, child):
        child.parent.mkdir(exist_ok=True)
        create_child(child, self.golden, parent_folders=None)
        return {"path": str(child)}

    def serving(self):
        return serving(load_config(self.file), self.directory)

    async def succeeds(self, *words):
        return await succeeds(*words, "--config", self.file)


@pytest.fixture
def lab(tmp_path):
    return Lab(tmp_path)


async def test_start_and_snapshot_do_not_touch_an_unused_parent_folder(lab):
    with hung_share(lab.nas) as share:
        async with lab.serving():
            await lab.succeeds("disk", "snapshot", "one", "data")
        async with lab.serving():
            await succeeds("health", lab.file)
    assert not share.touched


@pytest.mark.parametrize("is_through_link", [True, False])
def test_parent_folder_that_is_a_link_counts_beside_one_that_hangs(lab, tmp_path, is_through_link):
    parent, link = new_image(tmp_path / "real" / "parent.vhdx"), tmp_path / "link"
    link.symlink_to(parent.parent)
    child = lab.data.with_stem("child")
    create_child(child, link / parent.name if is_through_link else parent, parent_folders=None)
    with hung_share(lab.nas) as share:
        open_image(child, read_only=True, parent_folders=[lab.nas, link]).close_blocking()
    assert bool(share.touched) != is_through_link


async def test_snapshot_is_deleted_after_one_wait_with_one_notice(lab):
    """The share has a golden image, a disk, and a directory to search."""
    far = {"path": str(new_image(lab.nas / "far" / "far.vhdx"))}
    server = {"disk_folders": [str(lab.nas / "more")]}
    lab.configure(server, vm=lab.add_child_of_golden(lab.data.with_stem("vm")), far=far)
    async with lab.serving():
        await lab.succeeds("disk", "snapshot", "one", "data")
        for disk in ("vm", "far"):  # or the server's own checks would touch the share
            await lab.succeeds("disk", "detach", disk)
        with hung_share(lab.nas) as share:
            result = await lab.succeeds("disk", "delete-snapshot", "one", "data")
    (notice,) = result.stderr.splitlines()
    assert notice.startswith(SKIPPED)
    assert SPIN_UP_S <= share.waited_s < ONE_WAIT_S
    assert not lab.snapshot.exists()


@pytest.mark.parametrize("words", ["snapshots", "restore one", "delete-snapshot one"])
async def test_command_without_disks_names_the_healthy_ones_beside_one_that_hangs(lab, words):
    disks = {"far": {"path": str(new_image(lab.nas / "far.vhdx"))}, "data": {"path": str(lab.data)}}
    config_of(lab.directory, disks=disks, targets={})
    await lab.succeeds("disk", "snapshot", "one", "data")
    with hung_share(lab.nas):
        result = await command("disk", *words.split(), "--config", lab.file)
    assert result.exit_code
    assert "one" in result.output
    assert "data" in result.output
    assert lab.snapshot.exists()


def test_wait_for_another_config_overlaps_that_for_a_golden_image(lab):
    config = lab.configure(vm=lab.add_child_of_golden(lab.data.with_stem("vm")))
    config_of(lab.directory.parent, server={"state_dir": str(lab.nas / "state")})
    with hung_share(lab.nas) as share:
        assert Dependents([config]).why_needed(lab.data) is None
    assert SPIN_UP_S <= share.waited_s < ONE_WAIT_S


@pytest.mark.parametrize("obstacle", ["golden image", "link"])
async def test_child_is_found_in_a_directory_in_which_another_image_hangs(lab, tmp_path, obstacle):
    folder = tmp_path / "more"
    folder.mkdir()
    lab.configure({"disk_folders": [str(folder)]})
    await lab.succeeds("disk", "snapshot", "one", "data")
    if obstacle == "link":
        (folder / "a.vhdx").symlink_to(lab.golden)
    else:
        lab.add_child_of_golden(folder / "a.vhdx")
    create_child(folder / "b.vhdx", lab.snapshot, parent_folders=None)
    with hung_share(lab.nas, links=(folder / "a.vhdx",) if obstacle == "link" else ()):
        words = "disk", "delete-snapshot", "one", "data", "--config", lab.file
        assert "b.vhdx" in await fails(*words, status=1)


def test_hung_neighbor_is_skipped_only_if_it_is_a_link(lab):
    link = lab.data.with_stem("link")
    link.symlink_to(lab.golden)
    with hung_share(lab.nas, links=(link,)):
        assert Dependents().why_needed(lab.data) is None
    link.unlink()
    with hung_share(lab.nas, links=(new_image(link),)) as share:
        with pytest.raises(StorageError, match=r"link\.vhdx: is not responding"):
            Dependents(trusts_records=True).children_of(lab.data)
        assert share.waited_s >= SPIN_UP_S  # a slow drive must not keep a new disk closed


def test_child_of_a_hung_copy_refuses_the_change_of_the_original(lab):
    lab.add_child_of_golden(lab.data.with_stem("vm"))
    copy = lab.golden.copy(lab.data.with_stem("copy"))
    assert Dependents().why_needed(copy) is None
    with hung_share(lab.nas), pytest.raises(StorageError, match=r"'golden\.vhdx' is not respon"):
        Dependents().why_needed(copy)


async def test_disk_list_waits_once_and_names_what_hangs(lab):
    iso = lab.nas / "setup.iso"
    iso.write_bytes(bytes(MIB))
    vm, dvd = lab.add_child_of_golden(lab.data.with_stem("vm")), {"path": str(iso), "cdrom": True}
    lab.configure(vm=vm, dvd=dvd)
    async with lab.serving():
        for directory, name in ((lab.nas, "old"), (lab.data.parent, "near")):
            path = directory / f"{name}.vhdx"
            await lab.succeeds("disk", "attach", path, "--create", "--size", MIB, "--no-target")
            await lab.succeeds("disk", "detach", name)
    with hung_share(lab.nas) as share:
        listing = json.loads((await lab.succeeds("disk", "list", "--json")).stdout)
        assert SPIN_UP_S <= share.waited_s < ONE_WAIT_S
        await lab.succeeds("disk", "add", "new", MIB, "--no-target")
    problems = {disk["name"]: disk["problem"] or "" for disk in listing["disks"]}
    assert [name for name, text in problems.items() if "not responding" in text] == ["vm", "dvd"]
    kept = {image["name"]: image["why_kept"] for image in listing["detached"]}
    assert kept == {"near": None, "old": "its drive is not responding"}


async def test_check_names_the_disks_that_hang(lab):
    far = {"path": str(lab.nas / "far.img"), "size": MIB}
    lab.configure(vm=lab.add_child_of_golden(lab.data.with_stem("vm")), far=far)
    with hung_share(lab.nas) as share:
        result = await command("check", lab.file)
    assert result.exit_code == 1
    assert [name for name in ("vm", "far", "data") if f"disks.{name}:" in result.output] == [
        "vm",
        "far",
    ]
    assert share.waited_s < ONE_WAIT_S


async def test_backups_are_listed_beside_a_destination_that_hangs(lab):
    for folder in (lab.nas / "far", lab.directory / "near"):
        await lab.succeeds("backup", folder)
    with hung_share(lab.nas):
        output = (await lab.succeeds("backups", "list")).stdout
    assert f"{lab.nas / 'far'}: is not responding" in output
    assert next((lab.directory / "near").glob("2*")).name in output


async def test_alerts_name_the_drive_of_a_golden_image(lab, monkeypatch):
    lab.configure(vm=lab.add_child_of_golden(lab.data.with_stem("vm")))
    async with lab.serving() as live:
        live.app._disks.by_name["vm"].hangs = True
        (alert,) = live.app.alerts.find()
    assert str(lab.nas) in alert.remedy

    async def never_opens(disk, *arguments):
        await asyncio.Event().wait()

    monkeypatch.setattr(ServedDisk, "open", never_opens)
    monkeypatch.setattr("pyiscsi_target.disks.disk.START_TIMEOUT_S", 0.01)
    async with lab.serving() as live:
        live.allowed_error = "disk_not_ready"
        reasons = live.app.disks_not_ready()
    assert str(lab.golden) in reasons["vm"]
    assert str(lab.nas) not in reasons["data"]


def test_inventory_of_the_web_ui_names_what_hangs(lab):
    config = lab.configure({"disk_folders": [str(lab.nas)]}, far={"path": str(lab.golden)})
    with hung_share(lab.nas):
        far, data = read_inventory(config, lab.file, None)["disks"]
        hung, healthy = list_directories(config, lab.file)
    assert far["problem"].startswith(str(lab.golden))
    assert (data["problem"], data["size_bytes"]) == (None, MIB)
    assert hung["free_bytes"] is None
    assert healthy["free_bytes"]


def test_forms_and_drives_of_the_web_ui_leave_out_what_hangs(lab):
    spare = new_image(lab.data.with_stem("spare"))
    folders = {"disk_folders": [str(lab.nas), str(spare.parent)]}
    lab.configure(folders, far={"path": str(lab.golden)})
    with lab.file.open("a") as file:
        file.write(f'\n[backup_jobs.nightly]\ndestination = "{lab.nas / "backups"}"\n')
    config = load_config(lab.file)
    with hung_share(lab.nas):
        assert usable_directory(config, lab.file, "disks") == spare.parent
        assert free_images(config, lab.file) == ["disks/spare.vhdx"]
        (drive,) = list_drives(config, lab.file)
    assert drive["disk_bytes"]


@pytest.mark.parametrize("command", ["create", "delete-image", "resize", "backups delete"])
async def test_command_reports_what_it_has_skipped(lab, tmp_path, command):
    lab.configure(vm=lab.add_child_of_golden(lab.data.with_stem("vm")))
    words = ["disk", "resize", "data", 2 * MIB]
    if command == "create":
        words = ["disk", "create", new_image(lab.data.with_stem("x")), "--size", MIB, "--force"]
    elif command == "delete-image":
        async with lab.serving():
            await lab.succeeds("disk", "add", "x", MIB, "--no-target")
            await lab.succeeds("disk", "detach", "x")
        words = ["disk", "delete-image", "x", "--confirm", "x"]
    elif command == "backups delete":
        for _ in range(2):
            await lab.succeeds("backup", tmp_path / "backups", "--disk", "data", "--format", "vhdx")
        words = ["backups", "delete", min((tmp_path / "backups").glob("2*"))]
    lab.add_child_of_golden(lab.data.with_stem("stranger"))
    with hung_share(lab.nas):
        result = await lab.succeeds(*words)
    assert result.stderr.count(SKIPPED) == 1, result.output


@pytest.mark.slow
async def test_snapshot_job_reports_what_it_has_skipped(lab):
    lab.add_child_of_golden(lab.data.with_stem("stranger"))
    lab.file.write_text(
        f'{lab.file.read_text()}\n[snapshot_jobs.auto]\ndisks = ["data"]\nkeep = 1\n'
    )
    async with lab.serving():
        with hung_share(lab.nas):
            for _ in range(2):
                result = await run_snapshot_job(
                    "auto", load_config(lab.file), lab.file, lambda report: None
                )
    assert not result.errors
    assert sum(line.startswith(SKIPPED) for line in result.output) == 1
    assert len([*lab.data.parent.glob("data@*.vhdx")]) == 1


async def test_server_starts_without_examining_the_first_disk(lab, monkeypatch):
    monkeypatch.setattr(ownership, "has_no_images", None)
    async with lab.serving():
        await succeeds("health", lab.file)
