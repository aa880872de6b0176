"""What a released version has stored opens whole: each disk is the same one for its hosts."""

import json
import tarfile
from pathlib import Path

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.releases.served import look
from tests.support.servers.live import serving

RELEASES = sorted(file.parent for file in Path(__file__).parent.glob("*/served.tar.xz"))


def _portals(live):
    return [str(portal.endpoint) for portal in live.app.service.portals]


@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
async def test_hosts_see_the_same_disks(release, tmp_path):
    with tarfile.open(release / "served.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    before = json.loads((release / "seen.json").read_text())
    for _ in "a start", "another one":
        async with serving(load_config(tmp_path / "config.toml"), tmp_path) as live:
            now = await look(_portals(live))
        for disk, seen in before.items():
            known = now[disk].pop("designators")
            assert set(seen["designators"]) <= set(known), disk
            assert now[disk] == {key: seen[key] for key in now[disk]}, disk
    assert [it.name for it in list_snapshots(tmp_path / "disks/dynamic.vhdx")] == ["before"]
