"""An image is lost but the config is not: the alert offers a restore that brings it back."""

import asyncio
import json
import shlex
import shutil
import sys
from contextlib import asynccontextmanager, nullcontext

import pytest
import tomlkit

from pyiscsi_target.admin.monitoring.alerts import lost_disks
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.identity.document import seeds_of
from pyiscsi_target.state.store import StateReader
from tests.support.servers.live import serving
from tests.support.storage.backups import Lab, content, read_image, run
from tests.support.storage.losses import Loss


@asynccontextmanager
async def running(lab):
    async with serving(load_config(lab.config), lab.directory) as live:
        live.allowed_error = ("disk_not_ready", "identity_lost")
        yield live


async def command(*words, status=0):
    return await asyncio.to_thread(run, *words, status=status)


def restore(lab, *options, status=0):
    return command(
        "backups", "restore", lab.config, lab.destination, "a", "--alone", *options, status=status
    )


def seed(lab):
    return seeds_of(StateReader(lab.state_dir))["a"]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("loses_state", [True, False])
async def test_alert_names_the_backup_and_its_command_restores_data_and_wwn(tmp_path, loses_state):
    lab = Lab(tmp_path, server={"backup_folder": str(tmp_path / "backups")})
    async with running(lab) as live:
        await asyncio.to_thread(lab.back_up)
        identity = live.app._units["a"].identity
    (lab.directory / "a.img").unlink()
    if loses_state:
        shutil.rmtree(lab.state_dir)
    async with running(lab) as live:

        def alerts():
            return [alert.report() for alert in live.app.alerts.find() if alert.disk == "a"]

        await live.until(lambda: str(lab.backups()[0]) in str(alerts()))
        (alert,) = alerts()
        assert alert["actions"][0]["action"] == "restore-disk"
        words = [*shlex.split(alert["command"])[1:], "--alone"]
        before = seed(lab)
        assert (identity.logical_unit_name in await command(*words, "--dry-run")) == loses_state
        assert seed(lab) == before
        await command(*words)
        assert live.app._units["a"].identity == identity
        await live.until(lambda: not alerts())
    assert (lab.directory / "a.img").read_bytes() == lab.disks["a"]


@pytest.mark.slow
async def test_identity_that_was_served_does_not_yield_until_the_disk_is_detached(tmp_path):
    lab = await asyncio.to_thread(Loss, tmp_path)
    shutil.rmtree(lab.state_dir)
    async with running(lab):
        pass
    lab.images["a"].unlink()
    assert "detach it" in await restore(lab, status=1)
    assert "keeps its current WWN" in await restore(lab, "--force")
    assert seed(lab) != lab.seeds["a"]
    await command("disk", "detach", "a", "--config", lab.config)
    await restore(lab)
    assert seed(lab) == lab.seeds["a"]


async def test_restore_of_one_disk_points_out_its_moved_image(tmp_path):
    lab = await asyncio.to_thread(Loss, tmp_path)
    lab.change("a", "b")
    moved = lab.images["a"].rename(lab.drives["b"] / "moved.img")
    output = await restore(lab, "--dry-run")
    assert str(moved) in output
    assert str(lab.images["b"]) not in output


@pytest.mark.exhaustive(after=1)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("lost", ["a golden", "a", "golden"])
async def test_child_of_a_golden_image_is_restored_without_a_parent(tmp_path, lost, is_running):
    lab = Lab(tmp_path, {"a": {"path": "a.vhdx", "differencing_of": "golden.vhdx"}})
    (tmp_path / "golden.img").write_bytes(content(1))
    await command("disk", "convert", tmp_path / "golden.img", lab.directory / "golden.vhdx")
    async with running(lab):
        await asyncio.to_thread(lab.back_up)
    before = seed(lab)
    for name in lost.split():
        (lab.directory / f"{name}.vhdx").unlink()
    async with running(lab) if is_running else nullcontext() as live:
        assert "differencing_of" in await restore(lab, "--dry-run")
        assert load_config(lab.config).disks["a"].differencing_of is not None
        await restore(lab)
        assert not is_running or live.app._units["a"].store.is_ready
    async with running(lab) as live:
        assert live.app._units["a"].store.is_ready
    assert await asyncio.to_thread(read_image, lab.directory / "a.vhdx") == content(1)
    assert seed(lab) == before


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("copies", "actions", "settings"),
    [
        (["backup", "monday"], ["restore", "restore-disk"], []),
        (["monday", "tuesday"], ["restore"], []),
        (["monday", "backup"], ["restore-disk"], []),
        (["backup", "monday"], ["restore", "restore-disk"], ["read_only"]),
        (["backup", "monday"], ["restore-disk"], ["discard_on_exit"]),
    ],
)
async def test_command_of_the_alert_restores_the_newest_copy(tmp_path, copies, actions, settings):
    lab = Lab(tmp_path)
    image = lab.directory / "a.img"
    async with running(lab):
        pass
    for index, copy in enumerate(copies):
        if "discard_on_exit" not in settings:  # the image of such a disk does not change
            lab.disks["a"][0] = index
        image.write_bytes(lab.disks["a"])
        if copy == "backup":
            await asyncio.to_thread(lab.back_up)
        else:
            await command("disk", "snapshot", copy, "a", "--config", lab.config)
    for setting in settings:
        document = tomlkit.parse(lab.config.read_text())
        document["disks"]["a"][setting] = True
        lab.config.write_text(tomlkit.dumps(document))
    image.unlink()
    async with running(lab) as live:
        await live.until(lambda: "Its newest" in str(live.app.alerts.find()))
        (alert,) = [alert.report() for alert in live.app.alerts.find() if alert.disk == "a"]
        assert [remedy["action"] for remedy in alert["actions"]] == [*actions, "reload"]
        assert alert["text"].count(", from ") == len(actions)
        await command(*shlex.split(alert["command"])[1:], "--alone")
        await live.until(lambda: live.app._units["a"].store.is_ready)
    assert image.read_bytes() == lab.disks["a"]


def test_image_whose_name_is_only_misspelled_needs_no_restore(tmp_path):
    lab = Lab(tmp_path)
    (lab.directory / "a.img").rename(lab.directory / " a.img")
    (lab.directory / "b.img").unlink()
    assert [*lost_disks._lost_images(load_config(lab.config), {"a", "b"}, ())] == ["b"]


@pytest.mark.slow
async def test_journal_of_a_lost_image_is_deleted_by_its_restore(tmp_path):
    lab = Lab(tmp_path, {"a": {"path": "a.vhdx", "size": "1MiB"}})
    async with running(lab):
        await asyncio.to_thread(lab.back_up)
    (lab.directory / "a.vhdx").unlink()
    journal = lab.directory / "a.vhdx.journal"
    journal.write_bytes(b"writes to the lost image")
    await restore(lab, "--dry-run")
    assert journal.exists()
    await restore(lab)
    assert not journal.exists()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot delete an open image")
async def test_restore_is_refused_while_the_server_has_the_deleted_image_open(tmp_path):
    lab = Lab(tmp_path)
    async with running(lab) as live:
        live.allowed_error = "disk_file_lost"
        await asyncio.to_thread(lab.back_up)
        (lab.directory / "a.img").unlink()
        refusal = await restore(lab, "--force", status=1)
        await command(*shlex.split(refusal.partition("run: pyiscsi-target")[2]))
        await restore(lab)


@pytest.mark.slow
async def test_backup_with_a_lost_identity_is_not_offered_for_release(tmp_path):
    lab = Lab(tmp_path, {"a": {"path": "a.img"}})
    (lab.directory / "a.img").write_bytes(bytes(4096))

    async def kept():
        listed = await command("backups", "list", lab.config, lab.destination, "--json")
        (destination,) = json.loads(listed)["destinations"]
        return [(one["removed"], "forget" in one["remedy"]) for one in destination["kept"]]

    for _ in range(2):
        await command("backup", lab.config, lab.destination)
    shutil.rmtree(lab.state_dir)
    assert await kept() == [(False, False)]
    async with running(lab):
        await command("backup", lab.config, lab.destination)
        assert await kept() == [(False, False)]
        forget = ("backups", "forget", lab.config, lab.destination, "--disk", "a", "--dry-run")
        assert "restore-identity" in await command(*forget)
        await command("backups", "restore-identity", lab.config, "--keep-current")
        assert await kept() == [(False, False)]  # they are from another state directory
        assert "restore-identity" not in await command(*forget)
