"""Disks that are identified by path: `disk attach --create`, and what survives a detach."""

import asyncio
import ntpath
import os
from pathlib import Path

import pytest

from pyiscsi_target.admin.actions.applying import apply_to_server
from pyiscsi_target.admin.actions.disks import new_disk
from pyiscsi_target.client import Portal, Session
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.identity.document import ImageRecord
from pyiscsi_target.disks.identity.images import has_same_path
from pyiscsi_target.linux.mount_table import MountEntry
from tests.support.frontends.commands import change, error_kind, listed, result_of
from tests.support.frontends.disk_commands import image_info
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.capabilities import CHOWN, needs

ATTACH = ("disk", "attach", "--no-target")
CREATE = (*ATTACH, "--create")
NAA = "60003ff44dc75adc8d1a5b4c3d2e1f00"


@pytest.mark.slow
async def test_created_disk_is_served_only_after_it_is_mapped(tmp_path):
    file, image = tmp_path / "config.toml", tmp_path / "new" / "it's $a \N{SNOWMAN}.VHDX"
    async with serving(config_of(tmp_path, disks={}), tmp_path) as live:
        info = (await change(file, *CREATE, image, "--size=8M", "--sector-size=4096"))["disk_info"]
        assert (info["path"], info["luns"], info["problem"]) == (str(image), [], None)
        assert await error_kind(file, *CREATE, image, "--size=8M") == "exists"
        assert await error_kind(file, *ATTACH, image) == "exists"
        await change(file, "disk", "map", image)
        async with Session.connect(Portal(*live.address()), TARGET) as host:
            await host.ready(0)
            await host.write(0, 2047, b"x" * 4096)


@pytest.mark.slow
async def test_image_is_created_as_specified_without_a_server(tmp_path):
    file, parent, child = (tmp_path / one for one in ("config.toml", "a/d.vhdx", "b/d.vhdx"))
    config_of(tmp_path, disks={})
    await change(file, *CREATE, parent, "--size=8M", "--dry-run")
    assert not parent.parent.exists()
    await change(file, *CREATE, parent, "--size=8M", "--kind=fixed", "--block-size=2M")
    header = await asyncio.to_thread(image_info, parent)
    assert header.items() >= {"kind": "fixed", "block_bytes": 2 * MIB}.items()
    await change(file, "disk", "map", parent)
    assert await error_kind(file, *CREATE, child, "--parent", parent) == "in_use"
    await change(file, "disk", "unmap", parent)
    info = (await change(file, *CREATE, child, "--parent", parent))["disk_info"]
    assert (info["parent"], info["size_bytes"]) == (str(parent), 8 * MIB)
    assert (await listed("disk", file))["d"]["read_only"]
    await change(file, "disk", "detach", parent)
    assert await error_kind(file, *ATTACH, parent, "--sector-size=4096") == "invalid"


@pytest.mark.slow
async def test_failed_creation_leaves_no_file_or_directory(tmp_path):
    file, image = tmp_path / "config.toml", tmp_path / "new/deep/d.vhdx"
    async with serving(config_of(tmp_path), tmp_path) as live:
        live.allowed_error = "reload_failed"
        text = file.read_text()
        wwn = (await listed("disk", file))["disk"]["wwn"]
        for options in (
            (),
            ("--size=8M", "--block-size=3M"),
            ("--size=8M", "--sector-size=1024"),
            ("--size=8M", "--format=vhd", "--sector-size=4096"),
            ("--size=8M", "--naa=xyz"),
            ("--size=8M", "--naa", wwn),  # only the server detects this, after the file is created
            ("--size=8M", "--lun=3"),
            ("--size=60T", "--kind=fixed"),
            ("--parent", tmp_path / "missing.vhdx"),
            ("--parent", tmp_path / "config.toml"),
        ):
            assert await error_kind(file, *CREATE, image, *options) is not None, options
            assert not (tmp_path / "new").exists(), options
        assert await error_kind(file, *ATTACH, image) == "not_found"
        assert file.read_text() == text


@pytest.mark.slow
async def test_attached_image_gets_its_identity_and_parent_back(tmp_path):
    file, parent, image = (tmp_path / one for one in ("config.toml", "a/d.vhdx", "b/d.vhdx"))
    async with serving(config_of(tmp_path, disks={}), tmp_path):
        first = (await change(file, *CREATE, parent, "--size=8M"))["disk_info"]
        await change(file, "disk", "detach", parent)
        identity = ("--serial=OLD-1", "--naa", NAA, "--vendor=MSFT")
        await change(file, *CREATE, image, "--parent", parent, *identity)
        await change(file, "disk", "snapshot", "monday", image)
        before = load_config(file).disks
        await change(file, "disk", "detach", image)
        info = (await change(file, *ATTACH, image))["disk_info"]
        assert load_config(file).disks == before
        assert (info["serial"], info["wwn"], info["parent"]) == ("OLD-1", NAA.upper(), str(parent))

        await change(file, "disk", "detach", image)
        await change(file, *CREATE, tmp_path / "copy.vhdx", "--size=8M", *identity)
        assert (await change(file, *ATTACH, image))["disk_info"]["serial"] != "OLD-1"

        await change(file, "disk", "detach", image)
        for path in (parent, image):
            path.unlink()
            new = await change(file, *CREATE, path, "--size=8M")
            assert new["disk_info"]["serial"] not in (first["serial"], info["serial"], None)
        assert [one["name"] for one in new["disk_info"]["snapshots"]] == ["monday"]
        assert "d@monday.vhdx" in new["warnings"][0]


@pytest.mark.parametrize("name", ["~/data.img", "~data.img"])
async def test_tilde_in_the_name_of_an_image_is_not_a_home_directory(tmp_path, monkeypatch, name):
    file, image = tmp_path / "config.toml", tmp_path / name
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config_of(tmp_path, disks={})
    await change(file, *CREATE, image, "--size=1M")
    assert load_config(file).disks["data"].path == str(image)


@pytest.mark.parametrize("path", ["~/data.img", "./~/data.img"])
def test_tilde_in_a_config_is_the_home_directory(tmp_path, monkeypatch, path):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config = config_of(tmp_path, disks={"data": {"path": path, "size": MIB}})
    assert config.disks["data"].path == str(tmp_path / "home" / "data.img")


async def test_path_with_an_unknown_home_directory_is_not_found(tmp_path):
    config_of(tmp_path, disks={})
    result = await result_of(tmp_path / "config.toml", *ATTACH, "~nobody-has-this-name/data.img")
    assert "no such file" in result["errors"][0]


def test_recorded_path_matches_in_any_case_on_windows(monkeypatch):
    stored, now = ImageRecord(path=r"C:\Disks\Data.vhdx"), ImageRecord(path=r"c:\disks\data.VHDX")
    monkeypatch.setattr(os.path, "normcase", ntpath.normcase)
    assert has_same_path(stored, now)
    assert not has_same_path(stored, ImageRecord(path=r"c:\disks\logs.vhdx"))


@pytest.mark.slow
async def test_snapshot_id_is_stable_and_never_reused(tmp_path):
    file, image = tmp_path / "config.toml", tmp_path / "d.vhdx"

    async def ids(*words):
        (info,) = (await change(file, "disk", *words, image))["disk_infos"]
        assert (info["path"], info["parent"]) == (str(image), None)
        return {one["name"]: one["id"] for one in info["snapshots"]}

    async with serving(config_of(tmp_path, disks={}), tmp_path):
        await change(file, *CREATE, image, "--size=8M")
        await change(file, "disk", "resize", image, "16M")
        for name in ("a", "b", "c"):
            taken = await ids("snapshot", name)
        assert await error_kind(file, "disk", "snapshot", "a", image) == "exists"
        assert await error_kind(file, "disk", "restore", "z", image) == "not_found"
        assert await ids("delete-snapshot", "b") == {name: taken[name] for name in "ac"}
        assert await ids("delete-snapshot", "a") == await ids("restore", "c") == {"c": taken["c"]}
        assert (await ids("snapshot", "a"))["a"] != taken["a"]
        found = await result_of(file, "disk", "list", "--snapshot", f"{{{taken['c'].upper()}}}")
        assert [one["name"] for one in found["disks"][0]["snapshots"]] == ["c"]
        assert await error_kind(file, "disk", "list", "--snapshot", taken["a"]) == "not_found"


@pytest.mark.slow
@needs(CHOWN)
async def test_image_that_root_creates_belongs_to_the_servers_user(tmp_path):
    image = tmp_path / "new/d.vhdx"
    config_of(tmp_path, disks={})
    (tmp_path / "state").mkdir()
    os.chown(tmp_path / "state", 1234, 1234)
    await change(tmp_path / "config.toml", *CREATE, image, "--size=8M")
    assert (image.stat().st_uid, image.parent.stat().st_uid) == (1234, 1234)


@pytest.mark.slow
async def test_interrupt_after_the_server_has_opened_the_image_leaves_nothing(
    tmp_path, monkeypatch
):
    file, image = tmp_path / "config.toml", tmp_path / "new/d.vhdx"

    def interrupted(context, *arguments):
        monkeypatch.undo()
        apply_to_server(context, *arguments)
        raise KeyboardInterrupt

    async with serving(config_of(tmp_path, disks={}), tmp_path) as live:
        monkeypatch.setattr("pyiscsi_target.admin.actions.applying.apply_to_server", interrupted)
        assert await error_kind(file, *CREATE, image, "--size=8M") == "failed"
        assert live.app.running.config.disks == load_config(file).disks == {}
        assert not image.parent.exists()


async def test_derived_names_differ_in_more_than_case(tmp_path):
    """Backups name their files after the disks, and may be stored on Windows."""
    config_of(tmp_path, disks={"data": {"path": "data.img"}})
    create = await change(tmp_path / "config.toml", *CREATE, tmp_path / "a/Data.img", "--size=1M")
    attach = await change(tmp_path / "config.toml", *ATTACH, tmp_path / "b/DATA.img", "--size=1M")
    assert (create["disk"], attach["disk"]) == ("Data-2", "DATA-3")


@pytest.mark.parametrize(
    ("lab", "used", "default"),
    [
        ("/lab", ["/srv", "/tmp/a", "/ram"], "/srv"),
        ("/lab", ["/var/tmp"], "/lab/disks"),
        ("/lab", ["/srv", "/ram/drive"], "/ram/drive"),
        ("/tmp/lab", ["/srv", "/tmp/a"], "/tmp/a"),
    ],
)
def test_new_disks_avoid_temporary_directories(tmp_path, monkeypatch, lab, used, default):
    types = {"/": "ext4", "/ram": "tmpfs", "/ram/drive": "xfs"}
    mounts = [MountEntry(1, "0:1", "/", point, "", kind, "") for point, kind in types.items()]
    monkeypatch.setattr(new_disk, "mount_table", lambda: mounts)
    disks = {f"d{number}": {"path": f"{one}/a.img"} for number, one in enumerate(used)}
    config = config_of(tmp_path, disks=disks)
    directories = new_disk.directories_for_new_images(config, Path(lab, "config.toml"))
    assert directories[0] == Path(default)
    assert set(directories) >= set(map(Path, used))
