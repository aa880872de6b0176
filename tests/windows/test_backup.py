"""Backups on Windows' own Python: read-only files, open files and merges behave differently."""

import asyncio

import pytest

from pyiscsi_target.client import Session
from tests.support.storage.backups import content, images_in
from tests.support.storage.images import MIB
from tests.support.storage.libvhdi import read_disk
from tests.windows.server import serving
from tests.windows.test_server import DATA, ONE_DISK, TARGET

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def write(portal, offset):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        await session.write(0, offset // 512, DATA)


@pytest.mark.exhaustive
def test_incremental_backups_are_merged_and_restored(windows, run, tmp_path):
    def at(name):
        return windows.path(tmp_path / name)

    expected, config = content(1, 4 * MIB), at("lab.toml")
    (tmp_path / "data.img").write_bytes(expected)
    (tmp_path / "lab.toml").write_text(ONE_DISK.replace('"ram:"\nsize = "1 MiB"', '"data.img"'))
    with serving(windows, config) as (_, portal):
        for night in range(3):
            asyncio.run(write(portal, night * MIB))
            expected[night * MIB : night * MIB + len(DATA)] = DATA
            output = run("backup", config, at("chain"), "--format", "vhdx", "--keep", "2")
            assert night == 0 or (": 16 KiB written" in output and "not tracked" not in output)
        assert "merged" in output
        asyncio.run(write(portal, 3 * MIB))
        run("backups", "restore", config, at("chain"), "data", "--force")
        run("stop", config)
    assert (tmp_path / "data.img").read_bytes() == expected
    chain = sorted(tmp_path.glob("chain/2*/config.disks/data.vhdx"), reverse=True)
    assert len(chain) == 2
    assert read_disk(*chain).content == expected
    assert "0 B written" in run("backup", config, at("chain"), "--keep", "1")  # without a server
    run("backups", "verify", at("chain"))
    run("restore", at("chain"), at("restored"), "--yes")
    assert images_in(tmp_path / "restored") == {"data": expected}
