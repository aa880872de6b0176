"""Killing a server on Windows' Python while it deletes a snapshot under load."""

import asyncio

import pytest

from pyiscsi_target.client import Session
from tests.support.servers.server import TARGET, Setup, toml_document
from tests.support.storage.images import KIB, MIB
from tests.windows.server import START_S, serving

SIZE, RECORD_BYTES = 64 * MIB, 256 * KIB


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
def test_deletion_can_be_resumed_after_a_kill(windows, run, tmp_path):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # as the program does
        runner.run(kill_and_resume(windows, run, tmp_path))


async def kill_and_resume(windows, run, directory):
    tables = {
        "server": {"portals": Setup.portals, "web": False},
        "disks.data": {"path": "data.vhdx", "size": SIZE},
        f'targets."{TARGET}"': {"luns": {0: "data"}, "initiators": ["*"]},
    }
    (directory / "config.toml").write_text(toml_document(tables), encoding="utf-8")
    config, mark = windows.path(directory / "config.toml"), directory / "data@one.vhdx.deleting"
    delete = "disk", "delete-snapshot", "one", "data", "--config", config
    records: dict[int, int] = {}

    async def write(session, number):
        lba = number * RECORD_BYTES % SIZE // 512
        await session.write(0, lba, number.to_bytes(8) * (RECORD_BYTES // 8))
        records[lba] = number

    async def check(session):
        for lba, number in records.items():
            assert await session.read(0, lba, 1) == number.to_bytes(8) * 64

    with serving(windows, config) as (server, portal):
        run("disk", "snapshot", "one", "data", "--config", config)
        session = await Session.connect(portal, TARGET)
        await session.ready(0)
        for number in range(1, SIZE // RECORD_BYTES):
            await write(session, number)
        deleting = asyncio.create_task(asyncio.to_thread(run, *delete, status=1))
        async with asyncio.timeout(START_S):
            writes_left = 5  # once the merge has begun
            while writes_left:
                writes_left -= mark.exists()
                await write(session, max(records.values()) + 1)
        server.kill()
        await deleting
        await session.close()
    assert mark.exists()
    with serving(windows, config) as (server, portal):
        async with Session.connect(portal, TARGET) as session:
            await session.ready(0)
            await check(session)
            await asyncio.to_thread(run, *delete)
            await check(session)
        run("stop", config)
    assert [path.name for path in directory.glob("data*")] == ["data.vhdx"]
