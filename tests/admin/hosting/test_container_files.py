"""Files that are mounted singly, or are on no volume, with a simulated mount table."""

import re

import pytest

from pyiscsi_target.admin.hosting import container_files
from pyiscsi_target.admin.jobs import destination
from pyiscsi_target.admin.monitoring.alerts import volumes
from pyiscsi_target.linux.mount_table import MountEntry
from pyiscsi_target.util.os_errors import VOLUME
from pyiscsi_target.util.restart_command import Container
from tests.support.frontends.commands import command, fails, result_of, succeeds
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NODE = "iqn.2000-01.test:node1"


@pytest.fixture
def mounts(monkeypatch):
    """The path on the host of each mount point."""
    roots = {"/": "/"}

    def table():
        return [MountEntry(1, "8:1", roots[point], str(point), "rw", "ext4", "") for point in roots]

    monkeypatch.setattr(container_files, "mount_table", table)
    monkeypatch.setattr(container_files, "_roots_at_start", {})
    return roots


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["//deleted", ".bak"])
async def test_reload_fails_if_the_config_was_replaced_on_the_host(tmp_path, mounts, suffix):
    file = tmp_path / "config.toml"
    mounts[file] = "/lab/lab.toml"
    container_files.remember_mounts()
    async with serving(config_of(tmp_path), tmp_path) as live:
        mounts[file] = "/renamed-lab/lab.toml"
        await succeeds("reload", file)
        mounts[file] += suffix
        result = await command("reload", file)
        assert (result.exit_code, result.stdout) == (1, "")
        assert f"{file} was replaced" in result.stderr
        assert live.events("reload_unfinished")
        live.records.clear()


async def test_a_stale_secret_delays_no_revocation_and_fails_no_other_command(tmp_path, mounts):
    file, secret = tmp_path / "config.toml", tmp_path / "chap.secret"
    secret.write_text("0123456789abcdef")
    target = {"chap": {"user": "lab", "secret_file": secret.name}}
    async with serving(config_of(tmp_path, targets={TARGET: target}), tmp_path) as live:
        mounts[secret] = "/lab/chap.secret//deleted"
        config_of(tmp_path, targets={TARGET: {**target, "initiators": []}})
        assert f"{secret} was replaced" in await fails("reload", file, status=1)
        assert not live.app.running.config.targets[TARGET].initiators
        live.records.clear()
        assert f"{secret} was replaced" in (await succeeds("allow", file, NODE)).stderr
        assert f"{secret} was replaced" in (await succeeds("check", file)).stderr


@pytest.fixture
def image(tmp_path, mounts, monkeypatch):
    """The container image, with `tmp_path` as its /config, and a volume only at /config/data."""
    monkeypatch.setenv(VOLUME, str(tmp_path))
    monkeypatch.setattr(volumes, "this_container", lambda: Container("docker", "c0ffee"))
    mounts[tmp_path / "data"] = "/lab/data"


async def test_data_on_no_volume_is_reported_until_dismissed_and_never_rejected(
    tmp_path, image, monkeypatch
):
    file = tmp_path / "config.toml"
    disks = {"kept": {"path": "data/kept.img", "size": "1MiB"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await live.until(live.app.alerts.find)
        status = await result_of(file, "status")
        (alert,) = status["alerts"]
        assert (alert["kind"], status["problems"]) == ("no_volume", [])
        assert alert["text"].endswith(f": {tmp_path}/state.")
        assert alert["command"] in (await succeeds("check", file)).stderr

        await succeeds("status", file, "--dismiss", "no_volume")
        await live.app._volume_alert.check()
        assert not live.app.alerts.find()

        added = await succeeds("disk", "attach", file, tmp_path / "new.img", "--size", "1MiB")
        assert added.stderr.count("is on no volume") == 1
        await live.until(live.app.alerts.find)
        assert "new.img" in live.app.alerts.find()[0].text

        monkeypatch.setattr(destination, "mount_point", lambda path: "/")
        backup = await succeeds("backup", file, tmp_path / "backups", "--dry-run")
        assert "not on a volume" in backup.stderr


def test_the_rescue_copies_each_directory_with_written_data_once(tmp_path, image, monkeypatch):
    (tmp_path / "link").symlink_to("data")
    disks = {
        "linked": {"path": "link/a.img"},
        "outer": {"path": "/my disks/b.img"},
        "inner": {"path": "/my disks/more/c.img"},
        "disc": {"path": "/isos/setup.iso", "cdrom": True},
        "memory": {"path": "ram:", "size": "1MiB"},
    }
    config = config_of(tmp_path, server={"state_dir": "/var/lab"}, disks=disks)
    warning = volumes.volume_warning(config, tmp_path)
    assert re.findall(r"docker cp (.*?) - ", warning) == ["'c0ffee:/my disks'", "c0ffee:/var/lab"]
    monkeypatch.setattr(volumes, "this_container", lambda: None)
    assert "docker" not in volumes.volume_warning(config, tmp_path)
    monkeypatch.delenv(VOLUME)
    assert volumes.volume_warning(config, tmp_path) is None
