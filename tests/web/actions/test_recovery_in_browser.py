"""Recovery from a partial loss in Chromium, on a real server."""

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.config.load import load_config
from pyiscsi_target.disks.identity.document import seeds_of
from pyiscsi_target.state.store import StateReader
from tests.support.frontends.browser import (
    accessibility_violations,
    close_result,
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
    respond_after,
)
from tests.support.storage.backups import damage, run
from tests.support.storage.losses import NEW, Loss

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@asynccontextmanager
async def new_server(lab, browser):
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            yield page


def lose(lab, *disks):
    lab.lose(*disks, web="127.0.0.1:0", backup_folder=str(lab.destination))


@pytest.mark.exhaustive
async def test_surviving_images_are_kept_after_a_new_target_is_removed(tmp_path, browser):
    lab = await asyncio.to_thread(Loss, tmp_path)
    lab.change("a")
    lose(lab)
    async with new_server(lab, browser) as page:
        await asyncio.to_thread(run, "target", "add", lab.config, "hasty")
        await expect(page.locator(".caution")).to_contain_text('remove target "hasty"')
        await press(page, "Remove target")
        await complete(page)
        await expect(page.locator(".caution")).to_be_hidden()
        await press(page, "Restore this server")
        dialog = page.get_by_role("dialog")
        await expect(dialog).to_contain_text("its existing image")
        await confirm(page)
        await expect(dialog.locator(".notes").first).to_contain_text("must never run again")
        await expect(dialog.locator(".notes").first).not_to_contain_text("Restored the disks")
        await expect(dialog.get_by_text("The config is from")).to_be_visible()
        assert not await accessibility_violations(page)
        await close_result(page)
        await expect(page.locator(".setup")).to_contain_text("The last backup was made")
    assert (lab.paths(), await asyncio.to_thread(lab.data)) == (lab.images, lab.disks)


@pytest.mark.exhaustive
async def test_doubts_are_settled_in_the_form_and_old_jobs_outlast_a_backup(tmp_path, browser):
    def prepare():
        lab = Loss(tmp_path)
        with open(lab.config, "a", encoding="utf-8") as file:
            file.write('\n[snapshot_jobs.hourly]\ndisks = ["a"]\nevery_hours = 6\n')
        lab.config.write_text(
            lab.config.read_text().replace("[server]", '[server]\non_problem = ["/bin/true"]')
        )
        lab.back_up()
        shutil.copy(lab.images["a"], tmp_path / "copy").rename(lab.images["a"])
        lose(lab, "b")
        return lab

    lab = await asyncio.to_thread(prepare)
    async with new_server(lab, browser) as page:
        await press(page, "Restore this server")
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_role("alert")).to_contain_text("may be an old copy")
        assert not await accessibility_violations(page)
        await dialog.get_by_label('Data of disk "a"').select_option(label="Existing image")
        await dialog.get_by_label('Directory of disk "b"').select_option(f"b={lab.drives['a']}")
        await dialog.get_by_label("from different times").select_option("newest")
        await complete(page, {})
        assert lab.paths() == {"a": lab.images["a"], "b": lab.drives["a"] / "b.img"}
        await asyncio.to_thread(lab.back_up)
        await page.reload()
        await expect(page.get_by_text("The old server sent notifications")).to_be_visible()
        await expect(page.get_by_role("button", name="Resume")).to_be_visible()
        await expect(page.get_by_text("Every 6 hours from 03:00")).to_be_visible()
        assert not load_config(lab.config).jobs


@pytest.mark.exhaustive
async def test_button_in_the_row_of_a_backup_recovers_an_empty_server(tmp_path, browser):
    lab = await asyncio.to_thread(Loss, tmp_path)
    lose(lab, "a", "b")
    async with new_server(lab, browser) as page:
        await go_to(page, "Backups")
        await expect(page.get_by_text("restore that server first")).to_have_count(1)
        await expect(page.get_by_text("retention")).to_have_count(0)
        row = page.get_by_role("row").filter(has_text="Complete")
        await row.get_by_role("button", name="More actions").click()
        await expect(row.get_by_role("menuitem", name="Restore only disks")).to_be_visible()
        await page.keyboard.press("Escape")
        await row.get_by_role("button").first.click()
        await confirm(page)
        await close_result(page)
        await expect(row.get_by_role("button").first).to_have_text("Restore")
    assert load_config(lab.config).targets
    assert await asyncio.to_thread(lab.data) == lab.backed_up


@pytest.mark.exhaustive
async def test_moved_image_is_attached_under_its_old_name(tmp_path, browser):
    lab = await asyncio.to_thread(Loss, tmp_path)
    moved = lab.images["a"].rename(lab.drives["b"] / "moved.img")
    lab.lose(state=False, web="127.0.0.1:0")
    await asyncio.to_thread(run, "target", "add", lab.config, "new")
    async with new_server(lab, browser) as page:
        await go_to(page, "Disks")
        await press(page, "Attach image")
        await page.get_by_role("dialog").get_by_text("Advanced").click()
        await confirm(page, {"Image file": str(moved), "old disk name": "a"})
    assert (lab.paths(), seeds_of(StateReader(lab.state_dir))) == ({"a": moved}, lab.seeds)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wait_s", [0, 100])
async def test_recovery_that_finds_damage_continues_with_the_older_backup(
    tmp_path, browser, wait_s
):
    lab = await asyncio.to_thread(Loss, tmp_path)
    image = lab.drives["a"] / "later.img"
    image.write_bytes(NEW * 2048)
    await asyncio.to_thread(run, "disk", "attach", image, "--config", lab.config)
    await asyncio.to_thread(run, "target", "add", lab.config, "iqn.2026-11.lab.example:extra")
    lab.change("a", "b")
    await asyncio.to_thread(lab.back_up, "--full", "--format", "raw")
    newest = lab.backups()[-1]
    damage(next(newest.rglob("a.img")), NEW)
    image.unlink()
    lose(lab, "a", "b")
    async with new_server(lab, browser) as page:
        await respond_after(page, wait_s)
        await press(page, "Restore this server")
        dialog = page.get_by_role("dialog")
        await press(dialog, "Restore")
        await expect(dialog).to_contain_text("nothing was restored")
        await expect(dialog.get_by_role("alert")).to_contain_text('"One point in time"')
        await dialog.get_by_label("from different times").select_option("same-time")
        await press(dialog, "Continue")
        for text in ('Disk "later" is left out', 'extra" will be added'):
            await expect(dialog.get_by_text(text)).to_be_visible()
        await complete(page)
        assert [*lab.paths()] == ["a", "b"]

        await go_to(page, "Backups")
        await press(page.get_by_role("row").filter(has_text="Damaged"), "Restore")
        await expect(dialog.get_by_role("checkbox", name="later")).to_be_checked()
        await press(dialog, "Continue")
        await press(dialog, "Restore alone")
        await complete(page)
    assert await asyncio.to_thread(lab.data) == {**lab.backed_up, "later": NEW * 2048}


@pytest.mark.exhaustive
async def test_empty_server_offers_no_backup_for_a_damaged_one(tmp_path, browser):
    lab = await asyncio.to_thread(Loss, tmp_path)
    lab.change("a")
    await asyncio.to_thread(lab.back_up, "--full", "--format", "raw")
    damage(next(lab.backups()[-1].rglob("a.img")), NEW)
    lose(lab, "a", "b")
    async with new_server(lab, browser) as page:
        await asyncio.to_thread(run, "backups", "verify", lab.config, lab.destination, status=1)
        await go_to(page, "Backups")
        await expect(page.get_by_role("button", name="Schedule backups")).to_be_visible()
        alerts = page.get_by_role("region", name="Alerts")
        await expect(alerts).to_contain_text("are damaged")
        await expect(alerts).to_contain_text("no disks to back up")
        await expect(page.get_by_role("button", name="Back up now")).to_have_count(0)
