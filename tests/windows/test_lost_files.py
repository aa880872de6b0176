"""A served disk loses its files on Windows' Python, which cannot tell where they were moved."""

import asyncio
import stat

import pytest

from pyiscsi_target.client import Session
from tests.support.servers.server import TARGET
from tests.windows.server import DIRECTORY, json_in, serving
from tests.windows.test_actions import arguments_of
from tests.windows.test_snapshots import write_config

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

IN_SNAPSHOT, IN_IMAGE = b"s" * 512, b"i" * 512
DATA = IN_SNAPSHOT + IN_IMAGE


async def write(portal, lba, data):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        await session.write(0, lba, data)


async def read(portal):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        return await session.read(0, 0, 2)


def test_disk_that_has_lost_files_is_rescued_or_restored(windows, run, tmp_path):
    def alerts():
        status = json_in(run("status", config, "--json"))
        return [alert for alert in status["alerts"] if alert["disk"]]

    (directory := tmp_path / DIRECTORY).mkdir()
    config, backups = write_config(windows, directory), windows.path(tmp_path / "backups")
    snapshot = directory / "data@one.vhdx"
    with serving(windows, config, allowed_error="disk_file_lost") as (_, portal):
        asyncio.run(write(portal, 0, IN_SNAPSHOT))
        run("disk", "snapshot", "one", "data", "--config", config)
        asyncio.run(write(portal, 1, IN_IMAGE))
        assert alerts() == []

        recycled = snapshot.rename(tmp_path / "$R1.vhdx")
        (alert,) = alerts()
        assert alert["kind"] == "disk_file_lost"
        assert windows.path(snapshot) in alert["text"]
        assert snapshot.name in run("disk", "snapshot", "two", "data", "--config", config, status=1)
        assert not json_in(run("status", config, "--json"))["if_stopped"]["only_copies"]
        recycled.rename(snapshot)
        assert alerts() == []

        before = snapshot.rename(recycled).stat()
        (directory / "data.vhdx").unlink()
        (directory / "data.vhdx").write_text("replacement")
        (alert,) = alerts()
        for _ in range(2):
            run(*arguments_of(alert["command"]))
            assert alerts() == []
        assert not snapshot.stat().st_mode & stat.S_IWRITE
        assert int(snapshot.stat().st_mtime) == int(before.st_mtime)
        assert (directory / "data.vhdx.replacement1").read_text() == "replacement"
        assert asyncio.run(read(portal)) == DATA

        snapshot.unlink()
        run("backup", config, backups)
        assert "disk rescue" in run("stop", config, status=1)
        run("stop", config, "--force")
    run("backups", "restore", config, backups, "data")
    assert not snapshot.exists()
    with serving(windows, config) as (_, portal):
        assert asyncio.run(read(portal)) == DATA
        run("stop", config)
