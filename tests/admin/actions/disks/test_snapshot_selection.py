"""Snapshots of all disks, and the warnings about commands that leave some out."""

import json
import shlex

import pytest
from pydantic import ValidationError

from pyiscsi_target.admin.actions.snapshots.take import TakeSnapshot
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.snapshot_metadata import Label, read_label
from tests.support.frontends.commands import change, fails, result_of, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET


@pytest.fixture
def config(tmp_path, monkeypatch):
    """A config in the current directory, with two raw disks on a file system with reflinks."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(snapshots, "_has_reflinks", lambda image: True)
    for name in ("quorum", "data", "tools", "scratch"):
        (tmp_path / f"{name}.img").write_bytes(bytes(MIB))
    disks = {
        "quorum": {"path": "quorum.img"},
        "data": {"path": "data.img"},
        "tools": {"path": "tools.img", "read_only": True},
        "scratch": {"path": "scratch.img", "discard_on_exit": True},
        "memory": {"path": "ram:", "size": MIB},
        "dvd": {"path": "empty:", "cdrom": True},
    }
    config_of(tmp_path, disks=disks)
    return tmp_path / "config.toml"


def snapshot_files(config):
    return sorted(file.name for file in config.parent.glob("[a-z]*@*"))


@pytest.mark.slow
async def test_snapshot_without_disks_covers_those_of_a_job_and_names_the_others(config):
    result = await change(config, "disk", "snapshot", "start")
    assert result["disks"] == ["quorum", "data"]
    assert result["warnings"] == [
        'Left out disk "tools" (read-only).',
        "Left out 2 disks (discarded when the server stops): scratch, memory.",
        'Left out disk "dvd" (DVD drive).',
    ]
    await succeeds("disk", "snapshot", "config.toml", "second")
    await succeeds("disk", "snapshot", "third")
    assert len(snapshot_files(config)) == 6


async def test_name_of_a_disk_or_file_is_rejected(config):
    for name in ("data", "data.img", "config.toml", "list"):
        await fails("disk", "snapshot", name, status=2)
    for name in ("quorum", "quorum.img"):
        assert "is a disk" in await fails("disk", "snapshot", name, "data", status=2)
    assert not snapshot_files(config)


async def test_snapshot_of_all_disks_refuses_a_full_copy(config, monkeypatch):
    monkeypatch.setattr(snapshots, "_has_reflinks", lambda image: False)
    assert "full copy" in await fails("disk", "snapshot", "start", status=1)
    assert not snapshot_files(config)


async def test_snapshot_of_all_disks_refuses_a_parent(tmp_path):
    base = tmp_path / "base.vhdx"
    await succeeds("disk", "create", base, "--size", "4MiB")
    await succeeds("disk", "create", tmp_path / "child.vhdx", "--parent", base)
    config_of(tmp_path, disks={"base": {"path": "base.vhdx"}})
    result = await result_of(tmp_path / "config.toml", "disk", "snapshot", "start")
    assert "is the parent of" in result["errors"][0]
    assert not snapshot_files(base)


def two_targets(config):
    """Move "data" to its own target."""
    disks = {name: {"path": f"{name}.img"} for name in ("quorum", "data")}
    targets = {f"{TARGET}-{name}": {"luns": {"0": name}} for name in disks}
    config_of(config.parent, disks=disks, targets=targets)


def change_disks(config):
    for name in ("quorum", "data"):
        (config.parent / f"{name}.img").write_bytes(b"x" * MIB)


def changed_disks(config):
    return [image.stem for image in sorted(config.parent.glob("*.img")) if any(image.read_bytes())]


async def test_restore_without_disks_covers_the_group_that_has_the_snapshot(config):
    await succeeds("disk", "snapshot", "start")
    change_disks(config)
    await succeeds("disk", "restore", "start", "--dry-run")
    assert changed_disks(config) == ["data", "quorum"]
    assert (await change(config, "disk", "restore", "start"))["disks"] == ["quorum", "data"]
    assert not changed_disks(config)


@pytest.mark.parametrize("obstacle", ["alone", "two targets"])
async def test_restore_needs_its_disks_with_alone_or_across_targets(config, obstacle):
    await succeeds("disk", "snapshot", "start")
    change_disks(config)
    option = "--alone" if obstacle == "alone" else "--with-reservations"
    if obstacle == "two targets":
        two_targets(config)
    error = await fails("disk", "restore", config, "start", option, status=2)
    assert changed_disks(config) == ["data", "quorum"]
    words = shlex.split(error.partition("run: pyiscsi-target")[2])
    assert words[2:5] == ["start", "quorum", "data"]
    assert option in words
    assert not (await succeeds(*words)).stderr
    assert not changed_disks(config)


async def test_restore_needs_its_disks_while_those_of_another_target_are_unplugged(config):
    two_targets(config)
    await succeeds("disk", "snapshot", "start")
    change_disks(config)
    for name in ("data.img", "data@start.img"):
        (config.parent / name).unlink()
    await fails("disk", "restore", "start", status=2)
    assert changed_disks(config) == ["quorum"]


@pytest.mark.parametrize("snapshots_of", [["data"], ["data", "quorum"], []])
async def test_restore_without_disks_never_splits_a_group(config, snapshots_of):
    for disk in snapshots_of:
        await succeeds("disk", "snapshot", "start", disk)
    change_disks(config)
    await fails("disk", "restore", "start", status=2)
    assert changed_disks(config) == ["data", "quorum"]


async def test_keeping_a_jobs_snapshot_covers_all_disks_that_have_it(config):
    for disk in ("quorum", "data"):
        snapshots.take_snapshot(config.parent / f"{disk}.img", "night", label=Label(job="nightly"))

    def labels():
        return [read_label(config.parent / f"{disk}@night.img") for disk in ("quorum", "data")]

    await change(config, "disk", "change-snapshot", "night", "data", "--keep", "--description=x")
    assert [(label.job, label.description) for label in labels()] == [("", ""), ("", "x")]
    await change(config, "disk", "change-snapshot", "night", "quorum", "--expire")
    assert [label.job for label in labels()] == ["nightly", ""]


def test_api_needs_at_least_one_disk():
    for disks in ({}, {"disk": []}):
        with pytest.raises(ValidationError):
            TakeSnapshot.model_validate({"snapshot": "start", **disks})


async def test_snapshot_of_a_configs_image_file_records_the_reservations(config):
    await succeeds("disk", "snapshot", "start", "data.img")
    result = await succeeds("disk", "snapshots", "data", "--json")
    assert json.loads(result.stdout)["data"][0]["has_reservations"]


async def test_restore_and_deletion_name_the_detached_disk_that_keeps_the_snapshot(
    config, tmp_path
):
    disks = {name: {"path": f"{name}.img"} for name in ("quorum", "data")}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        pass  # only a disk that has been served is remembered
    await succeeds("disk", "snapshot", config, "monday", "quorum", "data")
    await succeeds("disk", "snapshot", config, "tuesday", "quorum")
    await change(config, "disk", "detach", "data")
    restored = await succeeds("disk", "restore", config, "monday", "quorum")
    assert "To revert it, attach it first" in restored.output
    deletion = "disk", "delete-snapshot", config
    assert "detached" not in (await succeeds(*deletion, "tuesday", "quorum")).output
    for options in (["--dry-run"], []):
        result = await succeeds(*deletion, "monday", "quorum", *options)
        assert 'Disk "data" also has snapshot "monday"' in result.output
