"""Backups on Windows' own Python: read-only files, open files and merges behave differently."""

import asyncio
import json

import pytest

from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.client import Session
from tests.backup.test_space import length_of, reported_bytes, write_pages
from tests.support.storage.backups import content, images_in
from tests.support.storage.images import MIB
from tests.support.storage.libvhdi import read_disk
from tests.support.system.process import run_tool
from tests.windows.server import START_S, serving
from tests.windows.test_server import DATA, ONE_DISK, TARGET

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# Prints the backups' space in the chart, and the bound of the next backup's preview.
FIGURES = """
import sys
from pathlib import Path
from pyiscsi_target.admin.actions.backups.backup import BackUp
from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.config.load import load_config
from pyiscsi_target.storage.space import SpacePlan
from pyiscsi_target.web.drives import list_drives

config, bounds = Path(sys.argv[1]), []
SpacePlan.warning = lambda plan, most_bytes: bounds.append(most_bytes)
BackUp(folder=sys.argv[2], format="vhdx").run(ActionContext(config, dry_run=True))
print([sum(drive["backup_bytes"] for drive in list_drives(load_config(config), config)), *bounds])
"""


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
    assert Backup.load(chain[0].parents[1]).manifest.writer.state  # NTFS has lasting marks
    assert read_disk(*chain).content == expected
    assert "0 B written" in run("backup", config, at("chain"), "--keep", "1")  # without a server
    run("backups", "verify", at("chain"))
    run("restore", at("chain"), at("restored"), "--yes")
    assert images_in(tmp_path / "restored") == {"data": expected}


@pytest.mark.exhaustive
def test_figures_match_the_files_after_scattered_writes(windows, run, tmp_path):
    """Wine's files have holes, so this compares with their lengths, which Windows allocates."""
    config, backups = windows.path(tmp_path / "lab.toml"), windows.path(tmp_path / "backups")
    disk = ONE_DISK.replace('"ram:"\nsize = "1 MiB"', '"data.vhdx"\nsize = "1 GiB"')
    (tmp_path / "lab.toml").write_text(disk)
    (tmp_path / "figures.py").write_text(FIGURES)

    def figures():
        command = [*windows.command, windows.path(tmp_path / "figures.py"), config, backups]
        return json.loads(run_tool(command, env=windows.environment, timeout_s=START_S).stdout)

    with serving(windows, config) as (_, portal):
        assert "each backup can be as large" in run("schedule", "add", config, "nightly", backups)
        snapshot_job = ("schedule", "add-snapshots", config, "regular", "data")
        assert "each snapshot can be as large" in run(*snapshot_job)
        for night in range(2):
            offsets = [block * MIB + night * MIB // 2 for block in range(48)]
            asyncio.run(write_pages(Session.connect(portal, TARGET), offsets))
            _, bound_bytes = figures()
            output = run("backup", config, backups, "--format", "vhdx")
            used_bytes = length_of(max(tmp_path.glob("backups/2*")))
            assert reported_bytes(output) == pytest.approx(used_bytes, rel=0.2)
            assert 48 * MIB < used_bytes <= bound_bytes
        charted_bytes, _ = figures()
        assert charted_bytes == pytest.approx(length_of(tmp_path / "backups"), rel=0.2)
        run("stop", config)
