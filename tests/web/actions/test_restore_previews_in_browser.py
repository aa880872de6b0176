"""What the previews and the refusals of restores say in Chromium, on a real server."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import complete, expect, fill, go_to, open_page, press
from tests.support.storage.backups import Lab, content, damage, read_image, run
from tests.support.storage.losses import NEW, EmptySetup

pytestmark = [pytest.mark.exhaustive, pytest.mark.asyncio(loop_scope="session")]


def backed_up_lab(directory, names):
    server = {"web": "127.0.0.1:0", "backup_folder": str(directory / "backups")}
    lab = Lab(directory, {name: {"path": f"{name}.img"} for name in names}, server=server)
    for name in names:
        (lab.directory / f"{name}.img").write_bytes(content(name))
    lab.back_up()
    return lab


@asynccontextmanager
async def web_ui(lab, browser):
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url, timezone_id="Asia/Tokyo") as page:
            yield page


async def open_restore(page):
    await go_to(page, "Backups")
    await press(page.locator("tbody tr").first, "Restore")
    return page.get_by_role("dialog")


async def test_advice_for_a_disk_whose_name_was_taken_works_in_a_group(tmp_path, browser):
    lab = await asyncio.to_thread(backed_up_lab, tmp_path, "ab")
    async with web_ui(lab, browser) as page:
        for words in ("detach", "b"), ("add", "b", "4MiB"):
            await asyncio.to_thread(run, "disk", *words, "--config", lab.config)
            (lab.directory / "b.img").unlink(missing_ok=True)
        dialog = await open_restore(page)
        await dialog.get_by_role("checkbox").first.wait_for()
        for box in await dialog.get_by_role("checkbox").all():
            await box.check()
        await press(dialog, "Continue")
        await expect(dialog).to_contain_text("restore only this one")
        await press(dialog, "Back")
        await dialog.get_by_role("checkbox").first.uncheck()
        await fill(dialog, {"New name": "old-b"})
        await press(dialog, "Continue")
        await press(dialog, "Restore alone")
        await complete(page)
    disks = load_config(lab.config).disks
    old, new = (lab.directory / disks[name].path for name in ("old-b", "b"))
    assert await asyncio.to_thread(read_image, old) == content("b")
    assert not any(await asyncio.to_thread(read_image, new))


async def test_button_for_an_older_backup_has_the_local_time(tmp_path, browser):
    lab = await asyncio.to_thread(backed_up_lab, tmp_path, "a")
    (lab.directory / "a.img").write_bytes(NEW + content("a")[len(NEW) :])
    await asyncio.to_thread(lab.back_up, "--full", "--format", "raw")
    damage(next(lab.backups()[1].rglob("a.img")), NEW)
    async with web_ui(lab, browser) as page:
        dialog = await open_restore(page)
        await press(dialog, "Continue")
        await press(dialog, "Restore")
        button = dialog.locator(".remedy button").first
        await expect(button).to_contain_text("UTC+9")
        await expect(dialog).to_contain_text(f'choose "{await button.inner_text()}"')


async def test_preview_of_copies_has_each_warning_once_and_mentions_no_sessions(tmp_path, browser):
    lab = await asyncio.to_thread(backed_up_lab, tmp_path, "abc")
    async with web_ui(lab, browser) as page:
        dialog = await open_restore(page)
        await dialog.get_by_label("Restore as").select_option("true")
        for box in await dialog.get_by_role("checkbox").all():
            await box.check()
        await press(dialog, "Continue")
        await expect(dialog.locator(".changes li")).to_have_count(3)
        await expect(dialog.get_by_text("has a new WWN")).to_have_count(1)
        await expect(dialog).to_contain_text("No sessions will be affected")


async def test_preview_of_a_recovery_shows_its_target_but_no_replaced_setting(tmp_path, browser):
    lab = await asyncio.to_thread(backed_up_lab, tmp_path, "abcdef")
    moved = lab.destination.rename(tmp_path / "moved")
    lab.setup = EmptySetup({}, server={"web": "127.0.0.1:0", "backup_folder": str(moved)})
    async with web_ui(lab, browser) as page:
        await press(page, "Restore this server")
        dialog = page.get_by_role("dialog")
        await expect(dialog.locator(".changes li", has_text="Target")).to_be_visible()
        await expect(dialog).not_to_contain_text("backup_folder")
