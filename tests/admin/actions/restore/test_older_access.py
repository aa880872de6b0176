"""Which parts of a later backup count when an older one is restored."""

import asyncio

import pytest
import tomlkit

from pyiscsi_target.admin.actions.restore.recovery.follow_up import last_recovery
from pyiscsi_target.backup import catalog
from pyiscsi_target.backup.destination import REMOVING, Backup
from pyiscsi_target.backup.restore.saved_config import SavedConfig
from pyiscsi_target.config.load import load_config
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.server import TARGET
from tests.support.storage.backups import run
from tests.support.storage.losses import Loss
from tests.support.system.failing_calls import failing

NODE = "iqn.2026-11.lab.example:node1"
CHAP = {"user": "node", "secret_file": "secret"}


@pytest.fixture
def lab(tmp_path):
    return Loss(tmp_path)


def edit(lab, change):
    document = tomlkit.parse(lab.config.read_text())
    change(document)
    lab.config.write_text(tomlkit.dumps(document))


@pytest.mark.parametrize(
    "change",
    [
        lambda config: config["targets"][TARGET].update(initiators=[NODE]),
        lambda config: config["server"].update(discovery={"chap": CHAP}),
    ],
    ids=["rule", "discovery"],
)
def test_restore_does_not_choose_a_backup_from_before_a_change_of_access(lab, change):
    (lab.directory / "secret").touch(0o600)
    (lab.directory / "secret").write_text("the-only-secret")
    edit(lab, lambda config: config["targets"][TARGET].update(chap=CHAP))
    lab.back_up()
    edit(lab, change)
    lab.back_up("--disk", "a")
    assert lab.restored(status=2) is None


def test_renamed_disk_is_no_change_of_access(lab):
    run("disk", "rename", "a", "c", "--config", lab.config)
    lab.back_up("--disk", "c")
    old, new = (SavedConfig.of(Backup.load(path)) for path in lab.backups())
    assert old.access() == new.access()


def test_disk_of_an_older_backup_gets_its_newest_settings(lab):
    edit(lab, lambda config: config["disks"]["a"].update(write_cache=False))
    lab.back_up("--disk", "b")
    lab.lose("a", "b")
    lab.recover(folder=lab.backups()[0])
    assert tomlkit.parse(lab.config.read_text())["disks"]["a"]["write_cache"] is False


def test_later_backup_without_a_manifest_may_have_newer_access(lab):
    (lab.destination / "2999-01-01T00-00-00Z").mkdir()
    assert lab.restored() == lab.disks
    assert not load_config(lab.into / "config.toml").targets[TARGET].enabled


def test_deleted_disk_returns_to_the_luns_that_it_had_while_its_image_was_missing(lab):
    edit(lab, lambda config: config["targets"][TARGET].update(luns={"0": "b", "5": "a"}))
    lab.images["a"].unlink()
    lab.back_up(status=None)
    run("disk", "detach", "a", "--config", lab.config)
    run("backups", "restore", lab.config, lab.backups()[0], "a", "--alone")
    assert load_config(lab.config).targets[TARGET].luns == {0: "b", 5: "a"}


def test_recovery_offers_a_job_only_until_it_has_been_resumed(lab):
    run("schedule", "add", lab.config, "nightly", lab.destination)
    lab.back_up()
    lab.lose()
    lab.recover()
    recovered = load_config(lab.config)
    assert last_recovery(recovered)["jobs"]
    run("schedule", "add", lab.config, "nightly", lab.destination)
    assert not last_recovery(load_config(lab.config))["jobs"]
    assert not last_recovery(recovered)["jobs"]


def test_recovery_takes_the_newest_rules_even_if_its_search_has_missed_the_named_backup(
    lab, monkeypatch
):
    def search(*arguments):
        with failing(old / REMOVING):
            return all_backups(*arguments)

    edit(lab, lambda config: config["targets"][TARGET].update(initiators=[NODE]))
    lab.back_up("--disk", "a")
    lab.lose("a", "b")
    old, all_backups = lab.backups()[0], catalog.all_backups
    monkeypatch.setattr(catalog, "all_backups", search)
    lab.recover(folder=old)
    assert [rule.name for rule in load_config(lab.config).targets[TARGET].initiators] == [NODE]


async def test_web_ui_takes_no_newer_config_from_a_backup_that_it_may_not_use(lab, tmp_path):
    def prepare():
        edit(lab, lambda config: config["disks"]["a"].update(write_cache=False))
        lab.back_up("--disk", "a")
        later = lab.backups()[1]
        later.symlink_to(later.rename(tmp_path / later.name))
        lab.lose("a", "b")

    await asyncio.to_thread(prepare)
    (directory := tmp_path / "new").mkdir()
    server = {"backup_folder": str(lab.destination)}
    async with serving_web_api(directory, server=server, disks={}, targets={}) as page:
        request = {"folder": str(lab.backups()[0])}
        await page.do(await page.preview("restore-server", **request))
        recovered = load_config(page.config)
        assert recovered.disks["a"].write_cache
        assert not recovered.targets[TARGET].enabled
