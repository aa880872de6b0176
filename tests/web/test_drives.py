"""The figures of the capacity picture."""

import shutil

import pytest

from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.storage.file.allocation import space_used
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.live import MIB
from tests.support.system.capabilities import HOLES, needs
from tests.web.actions.test_backups import apply


async def write(page, megabytes):
    peer = await page.live.log_in()
    for number in range(16 * megabytes):
        assert not (await peer.command(write_16(128 * number, 128), data=b"x" * 65536)).status
    await peer.log_out()


async def drive_mib(page):
    (drive,) = (await page.ask("/api/drives"))[1]["drives"]
    return {key.removesuffix("_bytes"): drive[key] / MIB for key in drive if key != "path"}


@needs(HOLES)
async def test_drive_shows_disks_snapshots_backups_and_growth(tmp_path):
    disks = {
        "data": {"path": "data.vhd", "size": 100 * MIB},
        "limited": {"path": "limited.vhd", "size": 900 * MIB, "space_limit": 50 * MIB},
        "memory": {"path": "ram:", "size": MIB},
    }
    async with serving_web_api(tmp_path, disks=disks, server={"backup_folder": "backups"}) as page:
        await write(page, 6)
        for _ in range(2):  # the second one shares the data of the first
            await apply(page, "backup", folder=str(tmp_path / "backups"), format="vhdx")
        await apply(page, "snapshot", snapshot="monday", disks=["data"])
        await write(page, 2)
        drive = await drive_mib(page)
        assert drive["disk"] == pytest.approx(6, abs=0.5)
        assert drive["snapshot"] == pytest.approx(2, abs=0.5)
        assert drive["growth"] == pytest.approx(98 + 50, abs=0.5)
        images = tmp_path.glob("backups/*/config.disks/*")
        used_bytes = sum(space_used(path, path.stat()) for path in images)
        assert drive["backup"] == pytest.approx(used_bytes / MIB, abs=0.5)

        shutil.rmtree(tmp_path / "backups")
        assert (await drive_mib(page))["backup"] == 0
