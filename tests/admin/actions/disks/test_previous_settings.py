"""What a detached disk gets back. `tests/disks/test_kept_settings.py` covers every key."""

from contextlib import nullcontext

import pytest

from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import change, succeeds
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.live import MIB, config_of, serving
from tests.support.system.loop_device import loop_device

DATA = {"path": "data.vhdx", "size": MIB, "write_cache": False}


async def detach(directory, disk, *, is_served=True, server=None):
    """Serve a disk as "data", detach it, and return the config file."""
    file = directory / "config.toml"
    async with serving(config_of(directory, server=server, disks={"data": disk}), directory):
        if is_served:
            await change(file, "disk", "detach", "data")
    if not is_served:
        await change(file, "disk", "detach", "data")
    return file


@pytest.mark.slow
async def test_preview_and_result_name_the_settings_that_no_option_overrides(tmp_path):
    disks = {"data": DATA | {"vendor": "OLD", "max_throughput": "50 MiB/s"}}
    async with serving_web_api(tmp_path, disks=disks, server={"disk_folders": ["."]}) as api:
        await api.do(await api.preview("detach", disk="data"))
        preview = await api.preview("attach", image=str(tmp_path / "data.vhdx"), vendor="NEW")
        for response in (preview, await api.do(preview)):
            assert ": max_throughput = 50 MiB/s, write_cache = false." in str(response)
        assert load_config(api.config).disks["data"].vendor == "NEW"


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_served", [True, False])
@pytest.mark.parametrize("is_device", [False, True])
@pytest.mark.parametrize("key", ["discard_on_exit", "read_only"])
async def test_protected_disk_returns_with_its_protection(tmp_path, key, is_device, is_served):
    image = tmp_path / "data.img"
    image.write_bytes(bytes(MIB))
    with loop_device(tmp_path, image=image) if is_device else nullcontext(image) as path:
        keys = {"path": str(path), key: True, "write_cache": False, "block_size": 4096}
        file = await detach(tmp_path, keys, is_served=is_served)
        for options in (["--name=other", "--dry-run"], []):
            result = await change(file, "disk", "attach", path, *options)
            assert f"{key} = true" in str(result)
    disk = load_config(file).disks["data"]
    assert (getattr(disk, key), disk.write_cache, disk.block_size) == (True, False, 4096)


@pytest.mark.slow
async def test_converted_image_gets_the_settings_that_apply_along_with_the_name(tmp_path):
    file = await detach(tmp_path, DATA | {"space_limit": "1 GiB"})
    image = tmp_path / "converted.img"
    await succeeds("disk", "convert", tmp_path / "data.vhdx", image)
    result = await change(file, "disk", "attach", image, "--name=data", "--format=raw")
    assert "space_limit" in str(result["warnings"])
    assert not load_config(file).disks["data"].write_cache


@pytest.mark.slow
async def test_disk_with_a_new_identity_gets_no_settings(tmp_path):
    file = await detach(tmp_path, DATA)
    await change(file, "disk", "attach", tmp_path / "data.img", "--create", "--size=1MiB")
    await change(file, "disk", "attach", tmp_path / "data.vhdx", "--name=other")
    disks = load_config(file).disks
    assert disks["data"].write_cache
    assert disks["other"].write_cache


@pytest.mark.slow
async def test_write_cache_returns_where_it_is_off_by_default(tmp_path):
    file = await detach(tmp_path, DATA | {"write_cache": True}, server={"moves": True})
    await change(file, "disk", "attach", tmp_path / "data.vhdx")
    assert load_config(file).disks["data"].write_cache


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [True, False])
async def test_disk_that_was_detached_while_missing_gets_its_settings(tmp_path, is_served):
    file, image = tmp_path / "config.toml", tmp_path / "data.vhdx"
    config = config_of(tmp_path, disks={"data": DATA, "other": {"path": "ram:", "size": MIB}})
    async with serving(config, tmp_path):
        pass
    moved = image.rename(tmp_path / "moved")
    async with serving(config, tmp_path) if is_served else nullcontext() as live:
        if is_served:
            live.allowed_error = "disk_not_ready"
        await change(file, "disk", "detach", "data")
    moved.rename(image)
    await change(file, "disk", "attach", image)
    assert not load_config(file).disks["data"].write_cache
