"""Files that are mounted singly, or are on no volume, with a simulated mount table."""

import pytest

from pyiscsi_target.admin.hosting import container_files
from pyiscsi_target.linux.mount_table import MountEntry
from tests.support.frontends.commands import command, fails, succeeds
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
