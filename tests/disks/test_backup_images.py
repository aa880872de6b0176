"""The server never opens an image of a backup for writing, however a path comes to lead there."""

import shutil
import signal
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.backup.originals import is_original
from pyiscsi_target.disks import disk as disk_module
from pyiscsi_target.disks.identity.document import changing_records
from pyiscsi_target.server.access.acl import Source
from pyiscsi_target.state.store import StateStore
from tests.support.frontends.commands import command, fails, succeeds
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers import server as process
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab

REJECTED = "is part of a backup"
NODE = "iqn.2026-11.example.test:node"


@dataclass
class Site:
    """A server directory with the disk "data", and a backup whose image has the same format."""

    directory: Path
    backup_image: Path

    @property
    def own_image(self):
        return self.directory / f"data{self.backup_image.suffix}"

    @property
    def file(self):
        return self.directory / "config.toml"

    def tables(self, **keys):
        disks = {"data": keys or {"path": self.own_image.name, "size": 4 * MIB}}
        targets = {TARGET: {"initiators": [NODE, "iqn.2026-11.example.other:*"]}}
        return {"server": {"state_dir": "state"}, "disks": disks, "targets": targets}

    def configure(self, **keys):
        return config_of(self.directory, **self.tables(**keys))

    async def problem_at_start(self, **keys):
        async with serving(self.configure(**keys), self.directory) as live:
            live.allowed_error = "disk_not_ready"
            return live.app.disks_not_ready().get("data", "")

    async def serve_backup_as_earlier_releases_did(self, **keys):
        lock = self.backup_image.parents[2] / ".lock"
        lock.unlink()
        assert not await self.problem_at_start(path=self.backup_image, **keys)
        lock.touch()


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


@pytest.fixture(params=["raw", "vhdx"])
def site(tmp_path, request):
    lab = Lab(tmp_path)
    lab.back_up("--format", request.param, "--disk", "a")
    (backup,) = lab.backups()
    (image,) = backup.glob("config.disks/a.*[gx]")
    image.chmod(0o600)  # lets any user do what root can
    (tmp_path / "site").mkdir()
    return Site(tmp_path / "site", image)


@pytest.fixture
def unchanged_backup(site):
    backup = site.backup_image.parents[1]
    before = files_in(backup)
    yield
    assert files_in(backup) == before


@pytest.mark.usefixtures("unchanged_backup")
class TestRejected:
    @pytest.mark.slow(after=1)
    async def test_new_disk_is_not_ready_at_any_start(self, site):
        for _ in range(2):
            assert REJECTED in await site.problem_at_start(path=site.backup_image)

    @pytest.mark.slow(after=2)
    @pytest.mark.parametrize("key", ["read_only", "discard_on_exit"])
    async def test_disk_is_served_until_it_becomes_writable(self, site, key):
        assert not await site.problem_at_start(path=site.backup_image, **{key: True})
        assert REJECTED in await site.problem_at_start(path=site.backup_image)
        assert REJECTED in await fails("serve", site.file, status=1)

    @pytest.mark.slow(after=1)
    async def test_retry_does_not_follow_a_link_in_place_of_a_lost_image(self, site, monkeypatch):
        monkeypatch.setattr(disk_module, "RETRY_INTERVAL_S", 0.01)
        assert not await site.problem_at_start()
        site.own_image.unlink()
        async with serving(site.configure(), site.directory) as live:
            live.allowed_error = "disk_not_ready"
            site.own_image.symlink_to(site.backup_image)
            not_ready = live.app.disks_not_ready
            await live.until(lambda: "no such file" not in not_ready().get("data", ""))
            assert REJECTED in not_ready()["data"]
        assert REJECTED in await site.problem_at_start()

    @pytest.mark.slow(after=1)
    async def test_rollback_does_not_open_a_link_that_was_rejected(self, site):
        assert not await site.problem_at_start()
        site.own_image.unlink()
        site.own_image.symlink_to(site.backup_image)
        async with serving(site.configure(), site.directory) as live:
            live.allowed_error = ("disk_not_ready", "reload_failed")
            site.configure(path=site.backup_image)
            assert REJECTED in await fails("reload", site.file, status=1)
            assert REJECTED in live.app.disks_not_ready()["data"]

    @pytest.mark.slow(after=1)
    async def test_reload_fails_without_holding_up_a_revocation(self, site):
        async with serving(site.configure(), site.directory) as live:
            live.allowed_error = "reload_failed"
            site.configure(path=site.backup_image)
            assert REJECTED in (await command("reload", site.file, "--dry-run")).output
            assert REJECTED in await fails("reload", site.file, "--force", status=1)
            await succeeds("deny", NODE, "--config", site.file)
            assert live.app.running.luns_for(TARGET, NODE, Source("127.0.0.1")) is None
            assert not live.app.disks_not_ready()

    @pytest.mark.slow
    def test_reload_by_signal_fails(self, site):
        setup = process.Setup(site.tables()["disks"])
        with process.serving(setup, site.directory) as server:
            process.Setup({"data": {"path": site.backup_image}}).write(site.directory)
            server.process.send_signal(signal.SIGHUP)
            server.process.wait_for_line(f"event=reload_failed .*{REJECTED}")
            (disk,) = ask(site.directory / "state", "status")["disks"]
            assert (disk["path"], disk["ready"]) == (str(site.own_image), True)

    @pytest.mark.slow
    async def test_reload_in_the_web_ui_fails(self, site):
        async with serving_web_api(site.directory, **site.tables()) as api:
            api.live.allowed_error = "reload_failed"
            site.configure(path=site.backup_image)
            preview = await api.preview("reload")
            _, answer = await api.ask(f"/api/actions/{preview['id']}", {})
            assert REJECTED in str(answer)
            assert api.live.app._disks.by_name["data"].path == site.own_image

    @pytest.mark.slow(after=1)
    async def test_action_does_not_make_a_read_only_disk_writable(self, site):
        config = site.configure(path=site.backup_image, read_only=True)
        async with serving(config, site.directory) as live:
            live.allowed_error = "reload_failed"
            change = "disk", "change", "data", "--reset", "read_only", "--config", site.file
            assert REJECTED in await fails(*change, status=1)
            assert live.app._units["data"].read_only
            assert not live.app.disks_not_ready()

    @pytest.mark.slow(after=1)
    async def test_read_only_disk_gets_no_snapshot_from_the_web_ui(self, site):
        tables = site.tables(path=site.backup_image, read_only=True)
        async with serving_web_api(site.directory, **tables) as api:
            assert REJECTED in await api.refused("snapshot", snapshot="one", disks=["data"])

    @pytest.mark.slow(after=1)
    async def test_rescue_does_not_follow_a_link_in_place_of_a_deleted_image(self, site):
        async with serving(site.configure(), site.directory) as live:
            live.allowed_error = ("disk_file_lost", "reload_failed")
            site.own_image.unlink()
            site.own_image.symlink_to(site.backup_image)
            assert REJECTED in await fails("reload", site.file, "--force", status=1)
            assert "remove the link" in await fails("disk", "rescue", site.file, "data", status=1)
            site.own_image.unlink()
            await succeeds("disk", "rescue", site.file)
            assert site.own_image.is_file()

    @pytest.mark.slow(after=1)
    async def test_command_without_a_server_does_not_open_it(self, site):
        site.configure(path=site.backup_image)
        assert REJECTED in await fails("backup", site.file, site.directory / "copies", status=1)


class TestAlreadyServed:
    @pytest.mark.slow(after=1)
    async def test_disk_keeps_starting_and_taking_snapshots_until_it_is_detached(self, site):
        await site.serve_backup_as_earlier_releases_did()
        async with serving(site.configure(path=site.backup_image), site.directory) as live:
            await succeeds("disk", "snapshot", "one", "data", "--config", site.file)
            assert not live.app.disks_not_ready()
        assert not await site.problem_at_start(path=site.backup_image)
        await succeeds("disk", "detach", "data", "--config", site.file)
        assert REJECTED in await site.problem_at_start(path=site.backup_image)

    @pytest.mark.slow(after=2)
    @pytest.mark.parametrize("key", ["image", "read_only"])
    async def test_record_of_an_older_version_counts_as_served_writable(self, site, key):
        await site.serve_backup_as_earlier_releases_did(read_only=key == "read_only")
        with (
            closing(StateStore(site.directory / "state")) as state,
            changing_records(state) as records,
        ):
            records["data"] = records["data"].without(key)
        assert not await site.problem_at_start(path=site.backup_image)

    @pytest.mark.slow(after=1)
    async def test_image_of_a_copy_is_served_writable(self, site):
        copy = shutil.copytree(site.backup_image.parents[1], site.directory / "copy")
        assert not await site.problem_at_start(path=copy / "config.disks" / site.backup_image.name)


@pytest.mark.parametrize("site", ["raw"], indirect=True)
async def test_only_the_files_of_a_server_show_that_a_backup_has_been_served(site):
    backup = site.backup_image.parents[1]
    for name in ("@eaDir", "#recycle", "Thumbs.db", "luns (conflicted copy).json"):
        (backup / "state" / name).touch()
    assert REJECTED in await site.problem_at_start(path=site.backup_image)
    for name in ("lock", "place.json"):
        (backup / "state" / name).touch()
        assert not is_original(backup)
        (backup / "state" / name).unlink()


@pytest.mark.slow
@pytest.mark.parametrize("site", ["vhdx"], indirect=True)
@pytest.mark.usefixtures("unchanged_backup")
async def test_child_of_a_backup_is_served_writable(site):
    assert not await site.problem_at_start(path="child.vhdx", differencing_of=site.backup_image)
