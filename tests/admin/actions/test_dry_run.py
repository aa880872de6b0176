"""A dry run rejects what the real run rejects, and previews what it would do."""

import contextlib
import json

import pytest

from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.frontends.commands import command, succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET


async def assert_both_fail(*words, message):
    dry, real = await command(*words, "--dry-run"), await command(*words)
    assert dry.exit_code == real.exit_code != 0
    assert message in dry.stderr
    assert message in real.stderr


@pytest.mark.slow
@pytest.mark.parametrize("how", ["served", "stopped", "file"])
async def test_dry_run_rejects_or_previews_shrinking(tmp_path, how):
    image, file = tmp_path / "data.img", tmp_path / "config.toml"
    image.write_bytes(b"x" * 2 * MIB)
    config = config_of(tmp_path, disks={"data": {"path": "data.img"}})
    disk, options = (image, ()) if how == "file" else ("data", ("--config", file))
    async with serving(config, tmp_path) if how == "served" else contextlib.nullcontext():
        await assert_both_fail("disk", "resize", disk, "1M", *options, message="shrink")
        await succeeds("disk", "snapshot", "small", disk, *options)
        await succeeds("disk", "resize", disk, "4M", *options)
        preview = await succeeds("disk", "restore", "small", disk, *options, "--dry-run")
        assert "the disk will shrink from 4 MiB to 2 MiB" in preview.stdout
    assert image.stat().st_size == 4 * MIB


async def test_dry_run_rejects_an_image_in_use(tmp_path):
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in ("a", "b")}
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        await assert_both_fail("disk", "resize", tmp_path / "a.img", "2M", message="in use")


@pytest.mark.slow
async def test_expanding_shows_the_rescan_command_of_connected_initiators(tmp_path):
    node = Initiator(name="iqn.1991-05.com.microsoft:node1")
    async with (
        serving(config_of(tmp_path), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET, node),
    ):
        done = await succeeds("disk", "resize", "disk", "1G", "--config", tmp_path / "config.toml")
    assert "Update-HostStorageCache" in done.stdout
    assert "iscsiadm" not in done.stdout


@pytest.mark.slow
async def test_dry_run_reports_no_change_for_another_spelling_of_the_config(tmp_path):
    """On Windows, paths that differ in case are such spellings."""
    (directory := tmp_path / "lab").mkdir()
    (link := tmp_path / "link").symlink_to(directory)
    async with serving(config_of(directory), directory):
        done = await succeeds("target", "add", link / "config.toml", "sql", "--dry-run", "--json")
    assert [change["action"] for change in json.loads(done.stdout)["changes"]] == ["added"]
