"""Backups on Windows' own Python: read-only files, open files and merges behave differently."""

import asyncio

import pytest

from pyiscsi_target.client import Session
from tests.support.storage.backups import content, images_in
from tests.support.storage.images import MIB
from tests.support.storage.libvhdi import read_disk
from tests.windows.test_server import DATA, ONE_DISK, TARGET, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def write(portal, offset):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        await session.write(0, offset // 512, DATA)


def test_backups_can_be_taken_pruned_and_restored(windows, run, tmp_path):
    def at(name):
        return windows.path(tmp_path / name)

    expected, config = content(1, 4 * MIB), at("lab.toml")
    (tmp_path / "data.img").write_bytes(expected)
    (tmp_path / "lab.toml").write_text(ONE_DISK.replace('"ram:"\nsize = "1 MiB"', '"data.img"'))
    run("check", config)  # starts Wine, whose services would otherwise inherit the server's pipe
    with serving(windows, config) as (_, portal):
        for night in range(3):
            asyncio.run(write(portal, night * MIB))
            expected[night * MIB : night * MIB + len(DATA)] = DATA
            output = run("backup", config, at("chain"), "--format", "vhdx", "--keep", "2")
            assert night == 0 or (": 16 KiB written" in output and "not tracked" not in output)
        assert "merged" in output
        for _ in range(2):
            run("backup", config, at("raw"), "--keep", "1")
        asyncio.run(write(portal, 3 * MIB))
        run("backups", "restore", config, at("chain"), "data", "--force")
        run("stop", config)
    assert (tmp_path / "data.img").read_bytes() == expected
    assert len([*tmp_path.glob("raw/2*")]) == 1
    chain = sorted(tmp_path.glob("chain/2*/config.disks/data.vhdx"), reverse=True)
    assert len(chain) == 2
    assert read_disk(*chain).content == expected
    assert "0 B written" in run("backup", config, at("chain"), "--keep", "1")  # without a server
    for name in ("chain", "raw"):
        run("backups", "verify", at(name))
        run("restore", at(name), at(f"from {name}"), "--yes")
        assert images_in(tmp_path / f"from {name}") == {"data": expected}
