"""A disk that was expanded, and whose config has its old `size` again."""

import os

import pytest

from tests.disks.served_chain import DATA, Chain, sync
from tests.support.frontends.commands import fails
from tests.support.servers.live import MIB, config_of

SETTING = 'size = "8 MiB"'


async def expanded(directory, suffix):
    chain = Chain(directory, suffix)
    async with chain.served():
        await chain.write(0, DATA)
        await chain.succeeds("disk resize data 8MiB")
    chain.edit()
    return chain


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["vhdx", "img", "vhd"])
async def test_own_file_is_served_whole_with_a_warning(tmp_path, suffix):
    chain = await expanded(tmp_path, suffix)
    assert SETTING in (await chain.succeeds("check")).stderr
    async with chain.served() as live:
        assert live.events("disk_size_outdated")
        assert SETTING in (await chain.succeeds("check")).stderr
        await chain.succeeds("disk snapshot one data")
        await chain.succeeds("reload")
        await chain.succeeds("disk change data --set io_route=threads")
        await chain.write(7 * MIB // 512, DATA)
        chain.edit(size="8 MiB")
        await chain.succeeds("reload")
        assert SETTING not in (await chain.succeeds("check")).stderr


async def test_reload_that_lowers_the_size_is_refused(tmp_path):
    chain = await expanded(tmp_path, "img")
    async with chain.served():
        for io_route in ("auto", "threads"):
            chain.edit(size="2 MiB", io_route=io_route)
            assert SETTING in await fails("reload", chain.config, status=2)


@pytest.mark.slow
async def test_another_file_is_not_served(tmp_path):
    chain = await expanded(tmp_path, "img")
    sync(chain.image)
    assert SETTING in await chain.fails("check")
    async with chain.served():
        (alert,) = await chain.alerts()
        assert alert["kind"] == "disk_not_ready"
        assert "disk resize" not in alert["text"]


@pytest.mark.slow
async def test_failed_reload_returns_to_the_own_file(tmp_path):
    chain = await expanded(tmp_path, "img")
    (tmp_path / "larger.img").touch()
    os.truncate(tmp_path / "larger.img", 16 * MIB)
    config_of(tmp_path, disks={"data": chain.disk, "logs": {"path": "logs.img", "size": MIB}})
    async with chain.served():
        config_of(tmp_path, disks={"data": {"path": "larger.img"}, "logs": {"path": "absent.img"}})
        await chain.fails("reload")
        assert await chain.alerts() == []
        assert await chain.read() == DATA
