"""The `schedule` commands and their API actions."""

import asyncio
import json
import time

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.jobs.history import next_time_s
from pyiscsi_target.backup.destination import backups_in
from pyiscsi_target.config.load import load_config
from tests.support.frontends.commands import fails, succeeds
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import PATIENCE_S
from tests.support.servers.live import config_of, serving

DISKS = {"data": {"path": "data.img", "size": "4 MiB"}}


async def jobs_of(file):
    return json.loads((await succeeds("schedule", "list", file, "--json")).stdout)["jobs"]


async def alerts_of(config):
    return (await asyncio.to_thread(ask, config.server.state_dir, "status"))["problems"]


async def test_job_is_added_run_and_removed(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    before, folder = file.read_text("utf-8"), tmp_path / "back ups"
    async with serving(config, tmp_path):
        add = "schedule", "add", file, "weekly", folder, "--day", "sunday", "--time", "1:30"
        await succeeds(*add, "--dry-run")
        assert await jobs_of(file) == []
        await succeeds(*add, "--keep", 3)
        await succeeds("schedule", "run", file, "weekly", "--dry-run")
        assert not folder.exists()
        await succeeds("schedule", "run", file, "weekly")
        (job,) = await jobs_of(file)
        assert (job["day"], job["time"], job["keep"], job["error"]) == ("sunday", "01:30", 3, None)
        assert job["last_verified"] == job["last_run"] < job["next_run"]
        assert "weekly" in (await succeeds("status", file)).stdout
        assert str(folder) in (await succeeds("backups", "list", file)).stdout
    assert await jobs_of(file) == [{**job, "next_run": None}]
    await succeeds("schedule", "remove", file, "weekly")
    assert file.read_text("utf-8") == before
    (backup,) = backups_in(folder)
    assert backup.manifest.format == job["format"]


@pytest.mark.slow
async def test_job_runs_on_each_of_several_days(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    async with serving(config, tmp_path):
        days = "--day", "Thursday", "--day", "monday"
        add = "schedule", "add", file, "job", tmp_path / "backups", *days
        added = await succeeds(*add, "--time", "2am", "--format", "VHDX")
        assert "on Mondays and Thursdays at 02:00" in added.stdout
        (job,) = await jobs_of(file)
        assert (job["day"], job["days"]) == ("monday", ["monday", "thursday"])
        stored, time_s, weekdays = load_config(file).backup_jobs["job"], 1e9, []
        for _ in range(4):
            time_s = next_time_s(stored, time_s)
            weekdays.append(time.localtime(time_s).tm_wday)
        assert weekdays == [0, 3, 0, 3]

        change = "schedule", "change", file, "job"
        assert "cannot be combined" in await fails(*change, *days, "--day", "daily", status=2)
        await succeeds(*change, "--day", "friday", "--time", "12:30 AM")
        assert 'day = "friday"' in file.read_text("utf-8")  # which older versions can read
        assert (await jobs_of(file))[0]["time"] == "00:30"
        await succeeds(*change, "--day", "Daily")
        assert (await jobs_of(file))[0]["days"] == []


@pytest.mark.slow
async def test_typo_in_the_config_fails_the_job_and_raises_an_alert(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    async with serving(config, tmp_path):
        await succeeds("schedule", "add", file, "nightly", tmp_path / "backups")
        file.write_text(file.read_text("utf-8") + "kepp = 7\n", "utf-8")
        request = {"name": "nightly", "wait": True}
        await asyncio.to_thread(ask, config.server.state_dir, "run_backup_job", **request)
        (alert,) = await alerts_of(config)
        assert alert["kind"] == "backup_failed"
        assert "backup_jobs.nightly.kepp" in alert["text"]


@pytest.mark.slow
async def test_only_a_job_with_retention_deletes_backups(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    async with serving(config, tmp_path):
        for name, options, expected in (("all", (), 2), ("one", ("--keep", 1), 1)):
            await succeeds("backup", file, tmp_path / name, "--format", "vhdx")
            added = await succeeds("schedule", "add", file, name, tmp_path / name, *options)
            assert (str(tmp_path / name) in added.stderr) == bool(options)  # the warning
            await succeeds("schedule", "run", file, name)
            assert len(backups_in(tmp_path / name)) == expected


@pytest.mark.exhaustive
async def test_job_fails_and_raises_one_alert_if_verification_finds_damage(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    async with serving(config, tmp_path):
        await succeeds("backup", file, tmp_path / "backups", "--format", "raw")
        backups_in(tmp_path / "backups")[0].images["data"].path.unlink()
        await succeeds("schedule", "add", file, "nightly", tmp_path / "backups")
        await fails("schedule", "run", file, "nightly", status=1)
        assert [alert["kind"] for alert in await alerts_of(config)] == ["backup_failed"]


@pytest.mark.exhaustive
async def test_unusable_destination_needs_force_and_then_fails_its_job(tmp_path):
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    add = "schedule", "add", file, "nightly", tmp_path / "no/such/directory"
    await fails(*add, status=1)  # without a server
    async with serving(config, tmp_path):
        assert str(tmp_path / "no/such") in await fails(*add, status=1)
        assert not load_config(file).backup_jobs
        await succeeds(*add, "--force")
        await fails("schedule", "run", file, "nightly", status=1)
        assert [alert["kind"] for alert in await alerts_of(config)] == ["backup_failed"]
        await succeeds("schedule", "remove", file, "nightly")
        assert not await alerts_of(config)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "words",
    [
        ("add", "nightly", "other"),
        ("add", "other", "backups"),
        ("add", "other", "link"),
        ("add", "a b", "other"),
        ("add", "other", "other", "--time", "25:00"),
        ("add", "other", "other", "--keep", "0"),
        ("add", "other", "nas:/backups"),
        ("remove", "other"),
        ("run", "other"),
    ],
    ids=" ".join,
)
async def test_invalid_command_changes_nothing(tmp_path, monkeypatch, words):
    config_of(tmp_path, disks=DISKS)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "link").symlink_to("backups")
    await succeeds("schedule", "add", "config.toml", "nightly", "backups")
    before = (tmp_path / "config.toml").read_bytes()
    await fails("schedule", words[0], "config.toml", *words[1:], status=2)
    assert (tmp_path / "config.toml").read_bytes() == before


@pytest.mark.slow
async def test_api_schedules_backups_only_within_backup_folder(tmp_path):
    allowed = tmp_path / "backups"
    allowed.mkdir()
    (allowed / "link").symlink_to(tmp_path)
    async with serving_web_api(tmp_path, disks=DISKS, server={"backup_folder": "backups"}) as page:
        for name in ("..", "../other", "link", "link/x", ".unfinished", "2027-01-01T03-00-00Z"):
            await page.refused("add-backup-job", name="a", folder=f"{allowed}/{name}", force=True)
        await page.refused("add-backup-job", name="a", folder=str(allowed), time="noon")
        for name, folder in (("a", allowed), ("b", allowed / "weekly")):
            await page.do(await page.preview("add-backup-job", name=name, folder=str(folder)))
        await page.do(await page.preview("remove-backup-job", name="a"))
        assert [job["name"] for job in await jobs_of(page.config)] == ["b"]


@pytest.mark.exhaustive
async def test_api_starts_a_job_in_a_backup_folder_that_does_not_exist_yet(tmp_path):
    folder = tmp_path / "backups/nightly"
    async with serving_web_api(tmp_path, disks=DISKS, server={"backup_folder": "backups"}) as page:
        await page.do(await page.preview("add-backup-job", name="a", folder=str(folder)))
        await page.do(await page.preview("run-backup-job", name="a"))
        async with asyncio.timeout(10 * PATIENCE_S):  # the job's process has a low priority
            while (await jobs_of(page.config))[0]["running"]:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
    assert len(backups_in(folder)) == 1


async def test_unknown_time_zone_raises_an_alert_once_there_is_a_job(tmp_path, monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berln")
    config, file = config_of(tmp_path, disks=DISKS), tmp_path / "config.toml"
    async with serving(config, tmp_path):
        assert not await alerts_of(config)
        added = await succeeds("schedule", "add", file, "nightly", tmp_path / "backups")
        assert "03:00 UTC" in added.stdout
        assert [one["kind"] for one in await alerts_of(config)] == ["time_zone_unknown"]
    assert "Europe/Berln" in (await succeeds("check", file)).stderr


async def test_keep_accepts_all_as_the_help_spells_it(tmp_path):
    config_of(tmp_path)
    file = tmp_path / "config.toml"
    with file.open("a") as config:
        config.write('[backup_jobs.nightly]\ndestination = "backups"\nkeep = 2\n')
    await succeeds("schedule", "change", file, "nightly", "--keep", "ALL")
    assert load_config(file).backup_jobs["nightly"].keep is None
