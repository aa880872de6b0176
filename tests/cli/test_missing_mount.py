"""No command creates an image or a state directory where a mount in /etc/fstab would hide it."""

import sys

import pytest
from click.testing import CliRunner

from pyiscsi_target.app.application import Application, StartError
from pyiscsi_target.cli import main
from pyiscsi_target.linux import mount_table
from tests.support.servers.live import config_of
from tests.support.servers.server import Setup

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fstab")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "disk add new 8MiB --directory drive --config {config}",
        "disk attach drive/below/new.vhdx --create --size 8MiB --config {config}",
        "disk create drive/new.vhdx --size 8MiB",
        "disk convert data.img drive/new.vhdx",
    ],
)
def test_the_error_has_the_mount_command(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    (tmp_path / "fstab").write_text(f"/srv {tmp_path}/drive none bind,nofail\n")
    (tmp_path / "drive").mkdir()
    (tmp_path / "data.img").write_bytes(bytes(1 << 20))
    config = Setup({"data": {"path": "data.img"}}).write(tmp_path)
    result = CliRunner().invoke(main, command.format(config=config.name).split())
    assert result.exit_code == 1
    assert f"sudo mount {tmp_path}/drive" in result.output
    assert [*(tmp_path / "drive").iterdir()] == []


async def test_server_does_not_start_a_blank_lab_on_the_mount_point(tmp_path, monkeypatch):
    monkeypatch.setattr(mount_table, "FSTAB", tmp_path / "fstab")
    (tmp_path / "fstab").write_text(f"/srv {tmp_path}/drive none bind,nofail\n")
    (tmp_path / "drive").mkdir()
    disks = {"data": {"path": "drive/data.img", "size": "1MiB"}}
    config = config_of(tmp_path, disks=disks, server={"state_dir": "drive/state"})
    with pytest.raises(StartError, match=f"sudo mount {tmp_path}/drive"):
        await Application(config, tmp_path).start()
    assert [*(tmp_path / "drive").iterdir()] == []
