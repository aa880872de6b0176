"""Data stored by a release opens intact, and hosts see the same disks."""

import asyncio
import json
from pathlib import Path

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.releases.served import NODES, look
from tests.support.servers.live import serving
from tests.support.storage.backups import run
from tests.support.system.archives import unpack

RELEASES = sorted(file.parent for file in Path(__file__).parent.glob("*/served.tar.xz"))
WITH_BACKUP = [release for release in RELEASES if (release / "backup.tar.xz").exists()]


def _portals(live):
    return [str(portal.endpoint) for portal in live.app.running.portals]


async def _assert_same_disks(release, folder):
    async with serving(load_config(folder / "config.toml"), folder) as live:
        now = await look(_portals(live))
    for disk, seen in json.loads((release / "seen.json").read_text()).items():
        known = now[disk].pop("designators")
        assert set(seen["designators"]) <= set(known), disk
        assert now[disk] == {key: seen[key] for key in now[disk]}, disk


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
async def test_hosts_see_the_same_disks(release, tmp_path):
    """They still do after the release's snapshot has been merged."""
    unpack(release / "served.tar.xz", tmp_path)
    for _ in "first start", "second start":
        await _assert_same_disks(release, tmp_path)
    assert [it.name for it in list_snapshots(tmp_path / "disks/dynamic.vhdx")] == ["before"]
    await asyncio.to_thread(delete_snapshot, tmp_path / "disks/dynamic.vhdx", "before")
    await _assert_same_disks(release, tmp_path)


@pytest.mark.slow
async def test_snapshot_of_a_release_restores_its_reservations(tmp_path):
    release = Path(__file__).parent / "df433d95"  # the first whose snapshots record them
    unpack(release / "served.tar.xz", tmp_path)
    config = tmp_path / "config.toml"
    async with serving(load_config(config), tmp_path):
        await asyncio.to_thread(run, "reservations", config, "--purge", NODES[1])
    restore = (
        "disk",
        "restore",
        "before",
        "vhdx",
        "--with-reservations",
        "--alone",
        "--config",
        config,
    )
    await asyncio.to_thread(run, *restore)
    async with serving(load_config(config), tmp_path) as live:
        now = await look(_portals(live))
    seen = json.loads((release / "seen.json").read_text())
    assert now["vhdx"] == seen["vhdx"]
    assert now["vhd"]["reservation"] is None


@pytest.mark.slow
@pytest.mark.parametrize("release", WITH_BACKUP, ids=lambda folder: folder.name)
async def test_a_backup_restores_the_same_disks(release, tmp_path):
    backups, restored = tmp_path / "backups", tmp_path / "restored"
    unpack(release / "backup.tar.xz", backups)
    await asyncio.to_thread(run, "restore", "--yes", backups, restored)
    await _assert_same_disks(release, restored)


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("release", WITH_BACKUP, ids=lambda folder: folder.name)
async def test_an_empty_server_recovers_the_same_disks_from_a_backup(release, tmp_path):
    backups, config = tmp_path / "backups", tmp_path / "config.toml"
    unpack(release / "backup.tar.xz", backups)
    config.write_text('[server]\nportals = ["127.0.0.1:0", "127.0.0.1:0"]\n', encoding="utf-8")
    await asyncio.to_thread(run, "backups", "restore-server", config, backups)
    await _assert_same_disks(release, tmp_path)
