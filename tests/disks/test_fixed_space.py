"""A fixed raw or VHD disk keeps its space, and only a requested expansion fails for lack of it."""

import errno
import shutil
from contextlib import nullcontext

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.file import allocation
from pyiscsi_target.storage.file.engine import FileIo, blocking
from tests.support.frontends.commands import change, error_kind, fails, listed, succeeds
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.live import MIB, config_of, serving
from tests.support.system.capabilities import HOLES, needs
from tests.support.system.small_file_system import small_file_system

pytestmark = needs(HOLES)


def allocated_mib(image):
    return image.stat().st_blocks * 512 // MIB


def fixed_config(directory, image, size_mib=4):
    disk = {"path": str(image), "size": size_mib * MIB, "kind": "fixed"}
    return config_of(directory, disks={"data": disk})


async def size_mib(file):
    return (await listed("disk", file))["data"]["size_bytes"] // MIB


def limit_free_space(monkeypatch, free_mib):
    usage = shutil.disk_usage(".")._replace(total=2 * free_mib * MIB, free=free_mib * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)


@pytest.mark.slow
@pytest.mark.parametrize("image_format", ["vhd", "raw", "vhdx"])
async def test_new_fixed_disk_cannot_be_trimmed(tmp_path, image_format):
    async with serving_web_api(tmp_path) as api:
        options = {"size": "4MiB", "kind": "fixed", "format": image_format}
        await api.do(await api.preview("create-disk", name="added", **options))
        words = [f"--{option}={value}" for option, value in options.items()]
        image = tmp_path / f"created.{image_format}"
        await change(api.config, "disk", "attach", image, "--create", *words)
        for name in ("added", "created"):
            assert not api.live.app._units[name].thin
            # A clone would inherit the key.
            assert load_config(api.config).disks[name].thin == (image_format == "vhdx")


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("created", "keys", "expanded_mib", "restored_mib"),
    [
        ("fixed", {"thin": False}, 12, 4),
        ("dynamic", {"kind": "fixed", "size": 4 * MIB}, 8, 4),  # as after a trim
        ("dynamic", {"thin": False}, 0, 0),
        ("fixed", {}, 4, 0),  # like a thin image that is full
    ],
)
@pytest.mark.parametrize("is_served", [True, False])
async def test_only_fixed_image_is_allocated_by_an_expansion_or_a_restore(
    tmp_path, is_served, created, keys, expanded_mib, restored_mib
):
    file, image = tmp_path / "config.toml", tmp_path / "data.img"
    await succeeds("disk", "create", image, "--size=4MiB")
    await succeeds("disk", "snapshot", "one", image)
    if created == "fixed":
        image.write_bytes(bytes(4 * MIB))
    config = config_of(tmp_path, disks={"data": {"path": image.name, **keys}})
    async with serving(config, tmp_path) if is_served else nullcontext():
        await change(file, "disk", "resize", "data", "12MiB")
        assert allocated_mib(image) == expanded_mib
        await change(file, "disk", "restore", "one", "data")
        assert allocated_mib(image) == restored_mib


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("name", ["data.vhd", "data.img"])
async def test_expansion_without_room_is_refused_except_at_a_start(tmp_path, monkeypatch, name):
    file, image = tmp_path / "config.toml", tmp_path / name
    limit_free_space(monkeypatch, 32)
    async with serving(fixed_config(tmp_path, image), tmp_path) as live:
        live.allowed_error = "reload_"
        assert await error_kind(file, "disk", "resize", "data", "64MiB", "--dry-run")
        config = fixed_config(tmp_path, image, 64)
        await fails("reload", file, status=1)
        assert await size_mib(file) == 4
    async with serving(config, tmp_path) as live:
        assert (await size_mib(file), allocated_mib(image)) == (64, 4)
        assert live.events("disk_not_allocated")


@pytest.mark.slow
async def test_start_allocates_an_expansion_durably(tmp_path, monkeypatch):
    image = tmp_path / "data.img"
    async with serving(fixed_config(tmp_path, image), tmp_path):
        pass
    flushed_mib = []

    async def flush(file):
        flushed_mib.append(allocated_mib(image))

    monkeypatch.setattr(FileIo, "flush", flush)
    async with serving(fixed_config(tmp_path, image, 8), tmp_path):
        assert flushed_mib[-1] == 8


@pytest.mark.slow
async def test_without_preallocation_only_the_free_space_is_checked(tmp_path, monkeypatch):
    file, image = tmp_path / "config.toml", tmp_path / "data.img"
    async with serving(fixed_config(tmp_path, image), tmp_path):
        monkeypatch.setattr(allocation, "fallocate", None)
        limit_free_space(monkeypatch, 32)
        assert await error_kind(file, "disk", "resize", "data", "64MiB")
        await change(file, "disk", "resize", "data", "16MiB")
        assert allocated_mib(image) == 4


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
@pytest.mark.parametrize("name", ["data.vhd", "data.img"])
async def test_failed_allocation_is_given_back(tmp_path, monkeypatch, name, file_system):
    def allocate_half(fd, mode, offset_bytes, length_bytes):
        allocation.allocate_mode(fd, mode, offset_bytes, length_bytes // 2)
        raise OSError(errno.EDQUOT, "quota exceeded")

    with small_file_system(tmp_path, file_system, size_bytes=320 * MIB) as drive:
        file, image = tmp_path / "config.toml", drive / name
        async with serving(fixed_config(tmp_path, image), tmp_path):
            await change(file, "disk", "resize", "data", "8MiB")
            monkeypatch.setattr(blocking, "allocate_mode", allocate_half)
            assert await error_kind(file, "disk", "resize", "data", "32MiB")
            assert (await size_mib(file), allocated_mib(image)) == (8, 8)


@pytest.mark.slow
@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("operation", ["merge", "snapshot", "backup"])
async def test_merge_or_restore_that_expands_a_disk_allocates_if_there_is_room(
    tmp_path, monkeypatch, operation, has_room
):
    file = tmp_path / "config.toml"
    image = tmp_path / ("data.vhd" if operation == "merge" else "data.img")
    snapshot = ("disk", "snapshot", "one", "data")
    expand, shrink = (("disk", "resize", "data", size) for size in ("64MiB", "4MiB"))
    backups = tmp_path / "backups"
    *preparations, last = {
        "merge": [snapshot, expand, ("disk", "delete-snapshot", "one", "data")],
        "snapshot": [expand, snapshot, shrink, ("disk", "restore", "one", "data")],
        "backup": [expand, ("backup", backups), shrink, ("backups", "restore", backups, "data")],
    }[operation]
    async with serving(fixed_config(tmp_path, image), tmp_path) as live:
        for words in preparations:
            await change(file, *words)
        if not has_room:
            limit_free_space(monkeypatch, 32)
        await change(file, *last)
        assert await size_mib(file) == 64
        assert (allocated_mib(image) == 64) == has_room
        assert bool(live.events("disk_not_allocated")) != has_room


@pytest.mark.exhaustive(after=6)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("options", [["--dry-run"], []])
@pytest.mark.parametrize(
    ("words", "warns"),
    [
        ("add new 36MiB --kind fixed --format raw", True),
        ("add new 28MiB --kind fixed --format raw", False),
        ("add new 4MiB --kind fixed", True),  # a VHDX allocates whole blocks
        ("add new 36MiB", False),
        ("attach new.vhd --create --size 36MiB --kind fixed", True),
        ("resize raw 40MiB", True),
        ("resize raw 32MiB", False),
        ("resize vhdx 40MiB", True),
        ("resize thin 40MiB", False),
    ],
)
async def test_fixed_disk_takes_the_reserve_with_a_warning(
    tmp_path, monkeypatch, words, warns, options
):
    disks = {
        "raw": {"path": "a.img", "size": 4 * MIB, "kind": "fixed"},
        "vhdx": {"path": "b.vhdx", "size": 4 * MIB, "kind": "fixed"},
        "thin": {"path": "c.vhdx", "size": 4 * MIB},
    }
    monkeypatch.chdir(tmp_path)
    async with serving(config_of(tmp_path, disks=disks), tmp_path):
        limit_free_space(monkeypatch, 38)
        result = await change("config.toml", "disk", *words.split(), *options)
    assert any("free on its drive" in text for text in result["warnings"]) == warns


@pytest.mark.slow
async def test_warning_counts_the_reserve_that_thin_disks_ask_for(tmp_path, monkeypatch):
    thin = {"path": "a.img", "size": 64 * MIB, "space_warning": 16 * MIB}
    async with serving(config_of(tmp_path, disks={"thin": thin}), tmp_path):
        limit_free_space(monkeypatch, 38)
        words = ("add", "new", "28MiB", "--kind=fixed", "--format=raw", "--dry-run")
        result = await change(tmp_path / "config.toml", "disk", *words)
    assert "10 MiB free" in result["warnings"][0]
