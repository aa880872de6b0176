"""Connected hosts do not flush a cache that is turned on, so that change requires force."""

from contextlib import asynccontextmanager

import pytest

from tests.support.frontends.commands import change, command, error_kind, result_of
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving

DISK = {"path": "data.img", "size": MIB}
UNCACHED = {"disks": {"data": DISK | {"write_cache": False}}}
CHANGE = "disk", "change", "data"
TURN_ON = *CHANGE, "--set", "write_cache=true"


@asynccontextmanager
async def connected(directory, **tables):
    async with serving(config_of(directory, **tables), directory) as live:
        live.allowed_error = "reload_failed"
        await live.log_in()
        yield live


def is_cached(live):
    return live.app._units["data"].mode.write_cache_enabled


@pytest.mark.parametrize("words", [TURN_ON, (*CHANGE, "--reset", "write_cache")])
async def test_disk_change_requires_force(tmp_path, words):
    file = tmp_path / "config.toml"
    async with connected(tmp_path, **UNCACHED) as live:
        assert await error_kind(file, *words) == "in_use"
        assert not is_cached(live)
        await change(file, *words, "--force")
        assert is_cached(live)


@pytest.mark.parametrize(
    "before",
    [UNCACHED, {"disks": {"data": DISK}, "server": {"moves": True}}],
    ids=["set", "default with moves"],
)
async def test_reload_requires_force(tmp_path, before):
    file = tmp_path / "config.toml"
    async with connected(tmp_path, **before) as live:
        config_of(tmp_path, disks={"data": DISK})
        refused = await command("reload", file)
        assert refused.exit_code
        assert "write cache" in refused.output
        assert INITIATOR in refused.output
        assert not is_cached(live)
        assert not (await command("reload", file, "--force")).exit_code
        assert is_cached(live)


async def test_force_of_another_change_does_not_turn_the_cache_on(tmp_path):
    file = tmp_path / "config.toml"
    async with connected(tmp_path, **UNCACHED) as live:
        config_of(tmp_path, disks={"data": DISK | {"read_only": True}})
        refused = await result_of(file, *CHANGE, "--set", "read_only=true", "--force")
        assert "Undo the edit of disks.data.write_cache" in str(refused["errors"])
        assert not is_cached(live)


async def test_force_covers_a_pending_edit_that_the_command_repeats(tmp_path):
    async with connected(tmp_path, **UNCACHED) as live:
        config_of(tmp_path, disks={"data": DISK})
        await change(tmp_path / "config.toml", *TURN_ON, "--force")
        assert is_cached(live)


async def test_no_force_is_needed_without_a_connected_host(tmp_path):
    async with serving(config_of(tmp_path, **UNCACHED), tmp_path) as live:
        await change(tmp_path / "config.toml", *TURN_ON)
        assert is_cached(live)


async def test_web_ui_previews_the_change_as_harmful(tmp_path):
    async with serving_web_api(tmp_path, **UNCACHED) as page:
        await page.live.log_in()
        preview = await page.preview("change-disk", disk="data", set=["write_cache=true"])
        (reason,) = preview["harmful"]
        assert "write cache" in reason
        assert not is_cached(page.live)
