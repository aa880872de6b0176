"""The tree of `disk snapshots`, `disk change-snapshot`, and the restore of a truncated snapshot."""

import json
import os
import re

import pytest

from pyiscsi_target.storage.images.snapshot_metadata import label_file
from pyiscsi_target.storage.images.snapshots import list_snapshots, snapshot_sizes, take_snapshot
from tests.support.frontends.commands import command, fails, succeeds
from tests.support.servers.live import MIB, config_of, serving


@pytest.fixture(params=["data.vhdx", "data.img", "data.vhd"])
async def image(request, tmp_path):
    await succeeds("disk", "create", tmp_path / request.param, "--size", "1MiB")
    return tmp_path / request.param


async def run(image, *steps):
    for step in steps:
        await succeeds("disk", *step.split(), image)


async def tree(image):
    lines = (await succeeds("disk", "snapshots", image)).stdout.splitlines()
    start, end = lines[0].index("Snapshot"), lines[0].index("Created")
    return [line[start:end].rstrip() for line in lines[1:]]


@pytest.mark.slow
async def test_tree_shows_the_branches_and_the_current_position(image):
    await run(image, "snapshot a", "snapshot b", "snapshot c")
    assert await tree(image) == ["a", "b", "c", "Now"]
    await run(image, "restore a", "snapshot d")
    assert await tree(image) == ["a", "|- b", "|  c", "`- d", "   Now"]
    await run(image, "restore b")
    assert await tree(image) == ["a", "|- b", "|  |- c", "|  `- Now", "`- d"]
    await run(image, "delete-snapshot c", "delete-snapshot b")
    assert await tree(image) == ["a", "|- d", "`- Now"]


@pytest.mark.slow
@pytest.mark.parametrize("image", ["data.vhdx"], indirect=True)
async def test_refused_deletion_names_the_snapshots_of_the_other_branch(image):
    await run(image, "snapshot a", "snapshot b", "snapshot c", "restore a", "snapshot d")
    error = await fails("disk", "delete-snapshot", "a", image, status=1)
    assert re.findall(r'"(\w)"', error) == ["a", "b", "c"]
    assert "@" not in error


@pytest.mark.parametrize("image", ["data.vhdx"], indirect=True)
async def test_description_changes_and_nothing_else_does(image):
    async def listed():
        return json.loads((await succeeds("disk", "snapshots", image, "--json")).stdout)[str(image)]

    await run(image, "snapshot a --description old")
    (before,), edit = await listed(), ("disk", "change-snapshot", "a", image)
    await succeeds(*edit, "--description", "new", "--dry-run")
    await fails(*edit, status=2)
    assert "not taken by a job" in await fails(*edit, "--description", "new", "--expire", status=1)
    assert await listed() == [before]
    for text in ("new", ""):
        await succeeds(*edit, "--description", text)
        assert await listed() == [{**before, "description": text}]


@pytest.mark.slow
async def test_only_a_terminal_is_told_that_the_disk_needs_the_snapshots_file(image, monkeypatch):
    said = (await succeeds("disk", "snapshot", "one", image)).stderr
    is_told = f"data@one{image.suffix}" in said and "disk delete-snapshot" in said
    assert is_told == (image.suffix != ".img")
    monkeypatch.setattr("pyiscsi_target.cli.common.output._is_watched", lambda: False)
    assert "delete-snapshot" not in (await succeeds("disk", "snapshot", "two", image)).output


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_mount_point", [False, True])
async def test_unplugged_drive_is_an_error_and_other_disks_are_listed(tmp_path, is_mount_point):
    disks = {name: {"path": f"{name}/data.img", "size": "1 MiB"} for name in ("usb", "local")}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        pass
    config_of(tmp_path, disks=disks | {"new": {"path": "new/data.img", "size": "1 MiB"}})
    (tmp_path / "usb").rename(tmp_path / "unplugged")
    if is_mount_point:
        (tmp_path / "usb").mkdir()
    result = await command("disk", "snapshots", "--config", tmp_path / "config.toml")
    assert result.exit_code == 1
    assert result.stdout.splitlines() == ["local: no snapshots", "new: no snapshots"]
    missing = tmp_path / ("usb/data.img" if is_mount_point else "usb")
    assert f"{missing} is missing" in result.stderr


@pytest.fixture
def truncated(tmp_path, monkeypatch):
    """The halved snapshot "one" of the raw disk "data", in the current directory."""
    monkeypatch.chdir(tmp_path)
    config_of(tmp_path, disks={"data": {"path": "data.img", "size": "2 MiB"}})
    (tmp_path / "data.img").write_bytes(b"d" * 2 * MIB)
    snapshot = take_snapshot(tmp_path / "data.img", "one").path
    snapshot.chmod(0o600)
    os.truncate(snapshot, MIB)
    snapshot.chmod(0o400)
    return snapshot


@pytest.mark.parametrize(
    "words", ["restore one data", "restore one data.img", "clone data new --snapshot one"]
)
async def test_truncated_raw_snapshot_is_rejected(truncated, words):
    image, config = truncated.with_name("data.img"), truncated.with_name("config.toml")
    before = image.read_bytes(), config.read_text()
    await succeeds("disk", "change-snapshot", "one", image, "--description", "relabeled")
    assert f"{MIB} of its {2 * MIB} bytes" in await fails("disk", *words.split(), status=1)
    assert (image.read_bytes(), config.read_text()) == before
    assert snapshot_sizes(list_snapshots(image)) == {}  # so that no alert offers it


@pytest.mark.parametrize("disk", ["data", "data.img"])
async def test_restore_reports_a_shrunk_disk_if_no_length_was_recorded(truncated, disk):
    label_file(truncated).unlink()
    assert "shrunk from 2 MiB to 1 MiB" in (await succeeds("disk", "restore", "one", disk)).stdout
    assert "shrunk" not in (await succeeds("disk", "restore", "one", disk)).stdout


async def test_parents_from_before_a_rename_are_named_after_the_list(tmp_path):
    old, new = tmp_path / "old.vhdx", tmp_path / "new.vhdx"
    await succeeds("disk", "create", old, "--size", "8MiB")
    await succeeds("disk", "snapshot", "one", old)
    old.rename(new)
    await succeeds("disk", "snapshot", "two", new)
    last = (await succeeds("disk", "snapshots", new)).output.splitlines()[-1]
    assert f"still needs {tmp_path / 'old@one.vhdx'}." in last
