"""Snapshots of a disk that has the name and the path of a deleted one."""

import re

import pytest

from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("verb", ["restore", "delete-snapshot"])
async def test_warning_names_only_the_disks_that_are_detached(tmp_path, verb):
    config = config_of(tmp_path, disks={"log": {"path": "log.vhdx", "size": MIB}})

    async def run(*words):
        return (await succeeds("disk", *words, "--config", config.source.file)).output

    async def left_out(*disks):
        return re.findall(r'"(\S+)" also has', await run(verb, "again", *disks, "--dry-run"))

    async with serving(config, tmp_path):
        await run("add", "data", MIB)
        await run("detach", "data")
        await run("delete-image", "data", "--confirm", "data")
        await run("add", "data", MIB)
        await run("snapshot", "again")
        assert await left_out("log", "data") == []
        await run("detach", "data")
        assert await left_out("log") == ["data"]
