"""The first start in the container image, and its health check, without a container."""

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from pyiscsi_target.cli.common import container
from pyiscsi_target.config.load import load_config
from pyiscsi_target.util.os_errors import VOLUME, reason
from tests.support.frontends.commands import fails, succeeds
from tests.support.servers.server import ROOT, Setup, serving
from tests.support.system.capabilities import CHOWN


@pytest.fixture
def unmounted(tmp_path, monkeypatch):
    """The image's working directory. `serve` returns where it would start the server."""
    directory = tmp_path / "config"
    directory.mkdir()
    monkeypatch.chdir(directory)
    monkeypatch.setenv(VOLUME, str(directory))
    monkeypatch.setattr(container, "SHARED_MEMORY", tmp_path)
    monkeypatch.setattr("pyiscsi_target.cli.serve.run_server", lambda *_: 0)
    monkeypatch.setattr("pyiscsi_target.log.configure", lambda *_, **__: None)
    return directory


@pytest.fixture
def volume(unmounted, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in ("/", str(unmounted)))
    return unmounted


@pytest.mark.parametrize(
    ("arguments", "web"),
    [
        ("config.toml", "0.0.0.0:9860"),
        ("", "0.0.0.0:9860"),
        ("--web 0.0.0.0:8443", "0.0.0.0:8443"),
        ("--web off", "None"),
    ],
)
async def test_an_empty_volume_gets_a_config_with_https(volume, arguments, web):
    await succeeds("serve", *arguments.split())
    server = load_config(volume / "config.toml").server
    assert (str(server.web), server.web_https) == (web, True)
    assert server.backup_folder is not None


@pytest.mark.parametrize("arguments", ["config.toml", ""])
async def test_no_config_is_created_without_a_volume(unmounted, arguments):
    assert "--volume" in await fails("serve", *arguments.split(), status=2)
    assert not list(unmounted.iterdir())


async def test_a_mistyped_or_different_config_is_not_replaced_by_an_empty_one(volume):
    await fails("serve", "lab.toml", status=2)
    (volume / "lab.toml").write_text("[server]\n")
    await fails("serve", "config.toml", status=2)
    assert os.listdir(volume) == ["lab.toml"]


@pytest.mark.parametrize(("mode", "after"), [(container.MOUNT_POINT_MODE, 0o755), (0o555, 0o555)])
def test_only_a_volume_with_the_mode_of_the_mount_point_is_made_writable(volume, mode, after):
    assert f"-m {container.MOUNT_POINT_MODE:o} " in (ROOT / "Dockerfile").read_text()
    volume.chmod(mode)
    container.unlock_new_volume()
    assert stat.S_IMODE(volume.stat().st_mode) == after


def test_the_remedy_for_a_foreign_volume_never_suggests_running_as_root(volume, monkeypatch):
    own = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: own)
    error = OSError(errno.EACCES, os.strerror(errno.EACCES), "config.toml")
    assert f"`sudo chown {own}:{os.getgid()} DIRECTORY`" in reason(error)
    if volume.stat().st_uid == 0:
        assert "--user" not in reason(error)
        CHOWN.require()
        os.chown(volume, 4321, 4322)
    assert f"--user {volume.stat().st_uid}:{volume.stat().st_gid}`" in reason(error)


@pytest.mark.slow
async def test_health_exits_with_1_unless_the_server_of_the_config_responds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    await fails("health", status=1)  # no config
    setup = Setup({"data": {"path": "ram:", "size": "1MiB"}}, server={"state_dir": "var/state"})
    with serving(setup, tmp_path):
        await succeeds("health")
    await fails("health", "config.toml", status=1)
    (tmp_path / "config.toml").write_text("[server")
    assert "config.toml" in await fails("health", status=1)


@pytest.mark.slow
async def test_the_health_check_finds_the_served_config_even_after_a_bad_edit(volume, tmp_path):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    setup = Setup({"data": {"path": "ram:", "size": "1MiB"}})
    await succeeds("serve", setup.write(elsewhere))
    await fails("health", status=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(VOLUME)  # so that the real server writes nothing to /dev/shm
        with serving(setup, elsewhere):
            patch.undo()
            (elsewhere / "config.toml").write_text("[server")
            await succeeds("health")


@pytest.mark.parametrize("name", ["../data", "disks"])
def test_the_remedy_for_another_volume_is_not_to_mount_the_first(unmounted, monkeypatch, name):
    other = (unmounted / name).resolve()
    other.mkdir()
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in ("/", str(other)))
    monkeypatch.setattr(os, "getuid", lambda: other.stat().st_uid + 1)
    assert f"mounted at {other}" in reason(OSError(errno.EACCES, "", str(other / "state")))
    assert "chown" not in reason(OSError(errno.EACCES, "", str(unmounted.parent / "state")))


@pytest.mark.parametrize("mode", [0o660, 0o600])
def test_the_remedy_for_a_drive_is_to_join_its_group(volume, tmp_path, monkeypatch, mode):
    drive = tmp_path / "sdb"
    drive.touch()
    drive.chmod(mode)
    monkeypatch.setattr(Path, "is_block_device", lambda path: path == drive)
    monkeypatch.setattr(os, "getuid", lambda: drive.stat().st_uid + 1)
    text = reason(OSError(errno.EACCES, "", str(drive)))
    assert f"--group-add {drive.stat().st_gid}`" in text
    assert ("on the Docker host" in text) == (mode == 0o600)


def test_the_images_default_drain_ends_before_docker_kills_the_server(unmounted):
    (unmounted / "default.toml").write_text("[server]\n")
    (unmounted / "explicit.toml").write_text("[server]\ndrain_timeout_s = 10\n")
    script = """
from pathlib import Path
from pyiscsi_target.config.load import load_config
for name in ("default.toml", "explicit.toml"):
    print(int(load_config(Path(name)).server.drain_timeout_s))
"""
    assert subprocess.check_output([sys.executable, "-c", script]).split() == [b"5", b"10"]
