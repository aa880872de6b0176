"""What a new server shows and offers before and after it is recovered."""

import asyncio
import json
import shutil

import pytest

from pyiscsi_target.admin.jobs.backup_report import RESTORE_FIRST, spared_space_advice
from pyiscsi_target.backup.catalog import moved_destinations
from pyiscsi_target.backup.destination import SPARED, backups_in
from pyiscsi_target.config.load import load_config
from tests.support.frontends.web_api import serving_web_api
from tests.support.storage.backups import Lab, damage, run
from tests.support.storage.losses import NEW, Loss


def with_two_jobs(directory, first="nightly", second="weekly"):
    """Return a lab whose jobs "one" and "two" have each made a backup below its destination."""
    lab = Lab(directory)
    lab.destination.mkdir()
    folders = {"one": lab.destination / first, "two": lab.destination / second}
    for job, folder in folders.items():
        run("schedule", "add", lab.config, job, folder)
    for folder in folders.values():
        run("backup", lab.config, folder)
    return lab


@pytest.mark.slow
async def test_all_jobs_are_listed_and_resumed_after_their_drive_has_moved(tmp_path):
    lab = await asyncio.to_thread(with_two_jobs, tmp_path)
    moved = lab.destination.rename(tmp_path / "moved")
    for image in lab.directory.glob("*.img"):
        image.unlink()
    folders = {"one": moved / "nightly", "two": moved / "weekly"}
    (tmp_path / "new").mkdir()
    server = {"backup_folder": str(moved)}

    async def listed():
        destinations = (await page.ask("/api/backups"))[1]["destinations"]
        return sorted(one["folder"] for one in destinations if one["backups"])

    async with serving_web_api(tmp_path / "new", server=server, disks={}, targets={}) as page:
        await page.do(await page.preview("restore-server", folder=str(folders["two"])))
        for job in (await page.ask("/api/inventory"))[1]["recovery"]["jobs"]:
            assert await listed() == [*map(str, folders.values())]
            await page.do(await page.preview(**job))
        assert await listed() == [*map(str, folders.values())]
        jobs = load_config(page.config).backup_jobs
        assert not (await page.ask("/api/inventory"))[1]["recovery"]["jobs"]
        await page.do(await page.preview("remove-backup-job", name="one"))
        assert not (await page.ask("/api/inventory"))[1]["recovery"]["jobs"]
    assert {name: job.destination for name, job in jobs.items()} == folders


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(("first", "second"), [("a", "b"), (".", "b"), ("a", ".")])
def test_other_destination_is_found_beside_inside_or_above(tmp_path, first, second):
    lab = with_two_jobs(tmp_path, first, second)
    assert moved_destinations(backups_in(lab.destination / first)[0]) == {}
    moved = lab.destination.rename(tmp_path / "moved")
    assert moved_destinations(backups_in(moved / first)[0]) == {"two": moved / second}


@pytest.mark.slow
def test_job_does_not_move_to_the_backups_of_another_server(tmp_path):
    (tmp_path / "other").mkdir()
    lab, other = with_two_jobs(tmp_path), with_two_jobs(tmp_path / "other")
    moved = (lab.destination / "nightly").rename(other.destination / "moved")
    assert moved_destinations(backups_in(moved)[0]) == {}


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("loss", ["everything", "config", "everything, and has a new disk"])
def test_disks_of_a_lost_server_are_not_offered_for_release(tmp_path, loss):
    def kept():
        listed = run("backups", "list", lab.config, lab.destination, "--json")
        return json.loads(listed)["destinations"][0]["kept"]

    lab = Loss(tmp_path)
    lab.back_up()
    lab.lose(state=loss != "config")
    if "new disk" in loss:
        image = lab.drives["a"] / "new.img"
        image.write_bytes(bytes(4096))
        run("disk", "attach", image, "--no-target", "--config", lab.config)
    assert [one["removed"] for one in kept()] == [False, False]
    for one in kept():
        assert "removed" not in one["reason"]
        assert "forget" not in one["remedy"]
    listed = run("backups", "list", lab.config, lab.destination)
    assert listed.count(RESTORE_FIRST) == 1
    assert "Retention" not in listed
    forget = ("backups", "forget", lab.config, lab.destination, "--disk", "a", "--dry-run")
    assert "restore that server first" in run(*forget)
    if "new disk" in loss:
        lab.back_up()
        assert ["delete" in entry["remedy"] for entry in kept()] == [True, True]
        assert "restore that server first" not in run(*forget)
        assert RESTORE_FIRST not in run("backups", "list", lab.config, lab.destination)


def test_full_destination_of_a_lost_server_advises_a_restore_before_a_deletion(tmp_path):
    lab = Loss(tmp_path)
    lab.lose("a", "b")
    # Without creation times, the file system cannot show that the state directory is another one.
    (lab.backups()[-1] / SPARED).touch()
    advice = spared_space_advice(load_config(lab.config), backups_in(lab.destination))
    assert advice.index(RESTORE_FIRST) < advice.index("pyiscsi-target backups")


def test_server_that_has_lost_only_its_state_is_not_advised_to_restore_another(tmp_path):
    lab = Loss(tmp_path)
    lab.back_up()
    shutil.rmtree(lab.state_dir)
    listed = run("backups", "list", lab.config, lab.destination)
    assert "an identity that it may have lost" in listed
    assert RESTORE_FIRST not in listed


@pytest.mark.slow
def test_spared_copies_are_not_said_to_expire(tmp_path):
    lab = Loss(tmp_path)
    lab.change("a")
    lab.back_up("--full", "--format", "raw")
    damage(next(lab.backups()[-1].rglob("a.img")), NEW)
    run("backups", "verify", lab.config, lab.destination, status=1)
    assert "They expire" in run("backups", "list", lab.config, lab.destination)
    lab.lose("a", "b")
    lab.recover("--copies", "newest")
    listed = run("backups", "list", lab.config, lab.destination)
    assert "Retention spares" in listed
    assert "They expire" not in listed
