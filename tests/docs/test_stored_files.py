"""The reference lists every stored file. The life-cycle simulation also checks this after kills."""

from pathlib import Path

import pytest

from pyiscsi_target.client.cdbs import write_16
from tests.support.frontends.commands import change
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.stored_files import Section, is_listed

SECTIONS = {"state": Section.STATE, "disks": Section.IMAGES, "backups": Section.BACKUPS}


def files_in(lab):
    """Return the section of each file, and its path within that section's directory."""
    found = set()
    for path in lab.rglob("*"):
        if path.is_dir():
            continue
        top, *rest = path.relative_to(lab).parts
        if top in SECTIONS:
            found.add((SECTIONS[top], Path(*rest)))
        else:
            found.add((Section.CONFIG, Path(top, *rest)))
    return found


@pytest.mark.slow
async def test_every_file_of_a_lab_is_listed(tmp_path):
    file = tmp_path / "config.toml"
    disks = {
        "data": {"path": "disks/data.vhdx", "size": 4 * MIB},
        "quorum": {"path": "disks/quorum.img", "size": MIB},
    }
    server = {"state_dir": "state", "web": "127.0.0.1:0"}
    async with serving(config_of(tmp_path, server=server, disks=disks), tmp_path) as live:
        await change(file, "schedule", "add-snapshots", "hourly", "data")
        await change(file, "schedule", "run", "hourly")
        peer = await live.log_in()
        assert not (await peer.command(write_16(0, 8), data=b"x" * 4096)).status
        found = files_in(tmp_path)
        await change(file, "target", "secret", "--target", TARGET)
        for _ in range(2):
            await change(file, "backup", tmp_path / "backups", "--format", "vhdx")
        await change(file, "backups", "verify", tmp_path / "backups")
        found |= files_in(tmp_path)
    await change(file, "disk", "clone", "quorum", "copy")
    found |= files_in(tmp_path)
    assert {section for section, _ in found} == {*Section}
    assert [entry for entry in found if not is_listed(*entry)] == []


@pytest.mark.parametrize("section", Section)
def test_new_kinds_of_files_do_not_match_an_existing_row(section):
    for name in ("index", "index.json", "data.vhdx.index", "2027-01-05T03-00-00Z/index.json"):
        assert not is_listed(section, Path(name))
