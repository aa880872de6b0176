"""The Backups view and long operations in Chromium, on a real server."""

import asyncio
import re

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.admin.jobs.destination import default_format
from pyiscsi_target.backup.destination import SPARED, backups_in, directories_in, locked
from pyiscsi_target.config.editing.edit import edit_config
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import (
    accessibility_violations,
    close_result,
    complete,
    expect,
    go_to,
    open_page,
    press,
    respond_after,
)
from tests.support.storage.backups import Lab, damage, run
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.fixture
def lab(tmp_path):
    settings = {"web": "127.0.0.1:0", "backup_folder": str(tmp_path / "backups")}
    lab = Lab(tmp_path, {"data": {"path": "data.img", "size": 8 * MIB}}, server=settings)
    with lab.serving() as server:
        lab.url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        yield lab


async def act(page, label, fields=None):
    await press(page, label)
    await complete(page, fields)


@pytest.mark.exhaustive
async def test_backups_are_scheduled_cancelled_verified_and_deleted(lab, browser):
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await expect(page.locator(".caution")).to_contain_text(str(lab.destination))
        await act(page, "Schedule backups", {"Time": "22:30"})
        assert load_config(lab.config).backup_jobs["nightly"].keep == 7
        await act(page, "Edit", {"Backups to keep": "2"})
        job = load_config(lab.config).backup_jobs["nightly"]
        assert (job.time, job.day, job.keep, job.verify) == ("22:30", None, 2, "weekly")
        with locked(lab.destination):  # the job waits for this
            await act(page, "Run now")
            await expect(page.get_by_role("progressbar")).to_be_visible()
            await act(page, "Cancel run")
        await expect(page.locator("tbody .badge")).to_have_text("Failed")
        await act(page, "Back up now", {})
        await expect(page.locator("dd .badge")).to_have_text("Failed")  # until the job succeeds
        await act(page, "Verify")
        await expect(page.locator("tbody .badge").last).to_have_text("Verified")
        await act(page, "Delete")
        assert not directories_in(lab.destination)
        await act(page, "Remove")
        assert not load_config(lab.config).backup_jobs


async def test_restore_selects_the_whole_group_and_refuses_a_part_of_it(lab, browser):
    await asyncio.to_thread(run, "disk", "add", lab.config, "log", "1MiB")
    await asyncio.to_thread(run, "backup", lab.config, lab.destination)
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await press(page, "Restore")
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_role("checkbox", checked=True)).to_have_count(2)
        await dialog.get_by_role("checkbox", name="data").uncheck()
        await press(dialog, "Continue")
        await expect(dialog.get_by_role("alert")).to_contain_text('Restoring disk "data" too')
        await press(dialog, "Restore together")
        title = re.compile(r'^Restore disks "log" and "data" from the backup of [\d-]+ [\d:]+ UTC')
        await expect(dialog.get_by_role("heading")).to_have_text(title)
        await press(dialog, "Restore")
        await expect(dialog).to_contain_text("Restored 2 disks from")


@pytest.mark.exhaustive
async def test_restore_selects_a_deleted_disk_and_asks_about_the_rest_of_its_group(lab, browser):
    await asyncio.to_thread(run, "disk", "add", lab.config, "log", "1MiB")
    await asyncio.to_thread(run, "backup", lab.config, lab.destination)
    await asyncio.to_thread(run, "disk", "detach", "log", "--config", lab.config)
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await press(page, "Restore")
        dialog = page.get_by_role("dialog")
        selected = dialog.get_by_role("checkbox", checked=True)
        await expect(selected).to_have_accessible_name("log (deleted)")
        await press(dialog, "Continue")
        choices = ["Create a snapshot", "Restore together", "Restore alone"]
        await expect(dialog.locator(".remedy button")).to_have_text(choices)
        await press(dialog, "Restore together")
        await complete(page)
    assert [*load_config(lab.config).disks] == ["data", "log"]


@pytest.mark.exhaustive
async def test_restore_survives_a_closed_tab_and_can_be_cancelled_in_another(lab, browser):
    async def start_restore(page):
        await go_to(page, "Backups")
        await press(page, "Restore")
        dialog = page.get_by_role("dialog")
        await press(dialog, "Continue")
        await press(dialog, "Restore")
        await expect(dialog.get_by_role("progressbar", name="Restoring")).to_be_visible()

    image = lab.directory / "data.img"
    await asyncio.to_thread(run, "backup", lab.config, lab.destination)
    await asyncio.to_thread(run, "disk", "resize", lab.config, "data", "4MiB")
    async with open_page(browser, lab.url) as page:
        operations = page.get_by_role("region", name="Operations")
        with edit_config(lab.config):  # the restore waits for this lock to expand the disk
            async with open_page(browser, lab.url) as first:
                await start_restore(first)
            await press(operations, "Cancel")
            await expect(operations.get_by_role("button", name="Cancel")).to_be_disabled()
            assert not await accessibility_violations(page)
        await expect(operations.locator(".badge")).to_have_text("Cancelled")
        assert image.stat().st_size == load_config(lab.config).disks["data"].size_bytes == 4 * MIB
        assert not (lab.state_dir / "data.restoring").exists()
        await press(operations, "Dismiss")
        with edit_config(lab.config):
            await start_restore(page)
        await expect(page.get_by_role("heading", name="Done")).to_be_visible()
        await close_result(page)
        await expect(operations).to_have_count(0)
        assert image.stat().st_size == 8 * MIB


@pytest.mark.exhaustive
async def test_backups_of_a_removed_disk_are_explained_and_released(lab, browser):
    config = "--config", lab.config
    for words in (
        ("disk", "add", "old", "8MiB", *config),
        ("backup", lab.config, lab.destination),
        ("disk", "detach", "old", *config),
        ("backup", lab.config, lab.destination, "--keep", 1),
    ):
        await asyncio.to_thread(run, *words)
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await expect(page.get_by_text('Kept for disk "old"')).to_be_visible()
        await press(page, "Release")
        await expect(page.get_by_role("dialog").locator("button.main")).to_have_text("Release")
        await complete(page)
        await expect(page.get_by_text('Kept for disk "old"')).to_have_count(0)
    await asyncio.to_thread(lab.back_up, "--keep", 1)
    assert len(lab.backups()) == 1


@pytest.mark.exhaustive
async def test_spared_backup_is_labeled_and_explained(lab, browser):
    await asyncio.to_thread(lab.back_up)
    (lab.backups()[0] / SPARED).touch()
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await expect(page.get_by_text("Spared by retention")).to_be_visible()
        await expect(page.get_by_text("Retention spares the backups")).to_be_visible()


@pytest.mark.exhaustive
async def test_overview_shows_the_last_backup_and_accepts_a_changed_drive(lab, browser):
    async with open_page(browser, lab.url, timezone_id="Asia/Kolkata") as page:
        tile = page.get_by_role("link", name="Last backup")
        await expect(tile).to_contain_text("None")
        await tile.click()
        await act(page, "Back up now", {})
        assert backups_in(lab.destination)[0].manifest.format == default_format(lab.destination)
        await expect(page.locator("tbody time")).to_contain_text("UTC+5:30")
        lab.destination.rename(lab.directory / "usb")
        await act(page, "Back up now", {})
        await go_to(page, "Overview")
        await expect(tile).to_contain_text(" ago")
        await act(page, "Accept")
        await expect(page.get_by_role("region", name="Alerts")).to_have_count(0)
        await tile.click()
        await act(page, "Delete")
        await go_to(page, "Overview")
        await expect(tile).to_contain_text("None")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("choice", "is_slow"), [("older", True), ("remains", False)])
async def test_restore_that_finds_damage_offers_the_other_choices(lab, browser, choice, is_slow):
    for data in (b"old." * 128, b"new." * 128):
        await asyncio.to_thread(lab.write, "data", 0, data)
        await asyncio.to_thread(lab.back_up, "--full", "--format", "raw")
    _, newest = lab.backups()
    damage(next(newest.rglob("data.img")), b"new." * 128)
    async with open_page(browser, lab.url) as page:
        # The dialog follows an operation only if that outlasts the first request.
        await respond_after(page, wait_s=0 if is_slow else 100)
        await go_to(page, "Backups")
        await press(page.locator("tbody tr").first, "Restore")
        dialog = page.get_by_role("dialog")
        await press(dialog, "Continue")
        await press(dialog, "Restore")
        buttons = dialog.locator(".remedy button")
        await expect(buttons).to_contain_text(["Restore the backup of", "Restore what remains"])
        await expect(dialog).not_to_contain_text("pyiscsi-target backups")
        assert not await accessibility_violations(page)
        await (buttons.first if choice == "older" else buttons.last).click()
        await press(dialog, "Restore")
        await expect(dialog).to_contain_text('Restored disk "data"')
    restored = (lab.directory / "data.img").read_bytes()
    assert restored.startswith(b"old.") == (choice == "older")


@pytest.mark.exhaustive
async def test_name_of_a_destination_may_begin_with_a_digit(lab, browser):
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        await act(page, "Schedule backups", {"Destination": str(lab.destination / "2027")})
        await act(page, "Run now")
        await expect(page.locator("tbody .badge").last).to_have_text("Verified")


@pytest.mark.exhaustive
async def test_preview_of_a_restore_notices_that_the_node_has_logged_out(lab, browser):
    await asyncio.to_thread(lab.back_up)
    async with open_page(browser, lab.url) as page:
        dialog = page.get_by_role("dialog")
        async with lab.session() as session:
            await session.ready(0)
            await go_to(page, "Backups")
            await press(page, "Restore")
            await press(dialog, "Continue")
            await expect(dialog.locator(".complaint")).to_contain_text("in use")
            await expect(dialog.locator("button.main")).to_be_disabled()
        await expect(dialog.locator(".complaint")).to_have_count(0)
        await complete(page)


def back_up_with_damage(lab):
    """Make a backup with a damaged image, and add a job that verifies every time."""
    lab.write("data", 0, b"old." * 128)
    lab.back_up("--format", "raw")
    damage(next(lab.backups()[0].rglob("data.img")), b"old." * 128)
    run("schedule", "add", lab.config, "nightly", lab.destination, "--verify", "always")


@pytest.mark.exhaustive
async def test_damage_and_a_failed_job_are_both_shown(lab, browser):
    await asyncio.to_thread(back_up_with_damage, lab)
    await asyncio.to_thread(run, "backups", "verify", lab.config, lab.destination, status=1)
    async with open_page(browser, lab.url, timezone_id="Asia/Tokyo") as page:
        await go_to(page, "Backups")
        alerts = page.locator(".problems li")
        created = await page.locator("tbody time").inner_text()
        await expect(alerts).to_contain_text([f"the backup of {created}"])
        lab.destination.rename(lab.directory / "elsewhere")
        lab.destination.write_text("not a directory")
        await asyncio.to_thread(run, "schedule", "run", lab.config, "nightly", status=1)
        await expect(alerts).to_contain_text(['Backup job "nightly"', "are damaged"])
        last_result = page.locator("p.problem").first
        await expect(last_result).to_contain_text("found damage")
        await expect(last_result).to_contain_text("directory")
        await go_to(page, "Overview")
        await expect(alerts).to_contain_text(['Backup job "nightly"', "are damaged"])


@pytest.mark.exhaustive
async def test_damage_that_a_job_has_found_goes_with_the_last_damaged_backup(lab, browser):
    await asyncio.to_thread(back_up_with_damage, lab)
    output = await asyncio.to_thread(run, "schedule", "run", lab.config, "nightly", status=1)
    assert f"found damage in {lab.backups()[0].name}" in output
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Backups")
        failed = page.locator(".badge", has_text="Failed")
        await expect(failed).to_have_count(2)  # the job and its destination
        await expect(page.locator(".problems li")).to_have_count(1)
        await press(page.get_by_role("row").filter(has_text="Damaged"), "Delete")
        await complete(page)
        await expect(failed).to_have_count(0)
        await expect(page.locator(".problems li, p.problem")).to_have_count(0)
