"""The controls of forms and the menus of rows in Chromium, on a real server."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.config.editing.notification_settings import stored_settings
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import (
    accessibility_violations,
    complete,
    confirm,
    expect,
    fill,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.commands import succeeds
from tests.support.servers.recipients import Smtp, receiving
from tests.support.servers.server import TARGET
from tests.support.storage.backups import Lab
from tests.support.storage.images import MIB

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

PHONE = {"width": 390, "height": 600}


@pytest.fixture
def lab(tmp_path):
    disk = {"path": "data.vhdx", "size": 8 * MIB, "space_limit": "1 GB", "removable": True}
    lab = Lab(tmp_path, {"data": disk}, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        lab.url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        yield lab


@pytest.mark.exhaustive
async def test_settings_form_marks_an_error_and_sends_only_the_edits(lab, browser):
    async with open_page(browser, lab.url, viewport=PHONE) as page:
        dialog = page.get_by_role("dialog")
        await go_to(page, "Disks", "data")
        await press(page, "Settings")
        await fill(dialog, {"IOPS limit": "0", "Throughput limit": "50", "Removable medium": False})
        assert await dialog.evaluate("dialog => dialog.scrollTop") > 0
        await expect(dialog.get_by_role("heading")).to_be_in_viewport()
        await press(dialog, "Continue")
        await expect(dialog.get_by_role("alert")).to_contain_text("IOPS limit is too low")
        await expect(dialog.get_by_label("IOPS limit")).to_be_focused()
        await expect(dialog.get_by_role("button", name="Continue")).to_be_in_viewport()

        await succeeds(
            "disk", "change", "data", "--set", "space_limit=64 MiB", "--config", lab.config
        )
        await fill(dialog, {"IOPS limit": ""})
        await press(dialog, "Continue")
        await press(dialog, "Back")
        await complete(page, {})
    disk = load_config(lab.config).disks["data"]
    assert (disk.max_throughput, disk.space_limit) == (50 * MIB, 64 * MIB)
    assert disk.model_fields_set.isdisjoint({"removable", "max_iops", "thin"})


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_notification_form_keeps_a_recipient_that_was_added_meanwhile(lab, browser):
    with receiving(Smtp) as mail:
        common = "admins", "--config", lab.config, "--recipient", "root@nas"
        email = f"--service email --server 127.0.0.1 --port {mail.port} --security none".split()
        await succeeds("notification", "add", *common, *email, "--sender", "old@lab.example")
        async with open_page(browser, lab.url) as page:
            dialog = page.get_by_role("dialog")
            await go_to(page, "Settings")
            await press(page.get_by_role("row", name="admins"), "Edit")
            await fill(dialog, {"Sender": "iscsi@hv01"})
            await succeeds("notification", "change", *common, "--recipient", "new@lab.example")
            await press(dialog, "Continue")
            await expect(dialog).to_contain_text('from "old@lab.example" to "iscsi@hv01"')
            await complete(page)
            await press(page, "Send test")
            await complete(page)
    settings = stored_settings(load_config(lab.config).notifications["admins"])
    assert settings["recipient"] == ("root@nas", "new@lab.example")
    assert mail.senders == ["iscsi@hv01"] * 2


@pytest.mark.exhaustive
async def test_forms_of_jobs_and_targets_keep_concurrent_changes(lab, browser):
    config = "--config", lab.config
    await succeeds("schedule", "add-snapshots", "auto", "data", *config)
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Disks")
        await press(page, "Edit")
        await succeeds("schedule", "change", "auto", "--keep", "30", *config)
        await press(page, "Continue")
        await expect(page.get_by_role("alert")).to_contain_text("not changed anything")
        await complete(page, {"Time": "22:30"})
        await go_to(page, "Targets", "disks")
        await press(page, "Edit")
        await succeeds("target", "change", TARGET, "--description", "SQL", *config)
        secrets = {"New CHAP secret": "twelve letters", "Mutual CHAP secret": "other letters"}
        await page.get_by_role("dialog").get_by_text("Authentication", exact=True).click()
        await page.get_by_role("switch", name="Mutual CHAP").check()
        await complete(page, secrets)
    changed = load_config(lab.config)
    assert (changed.jobs["auto"].time, changed.jobs["auto"].keep) == ("22:30", 30)
    assert changed.targets[TARGET].description == "SQL"
    assert changed.targets[TARGET].mutual_chap is not None


@pytest.mark.exhaustive
async def test_row_menu_works_with_the_keyboard_and_never_loses_the_focus(lab, browser):
    await succeeds("disk", "snapshot", "monday", "data", "--config", lab.config)
    async with open_page(browser, lab.url, viewport=PHONE) as page:
        await go_to(page, "Disks", "data")
        row = page.get_by_role("row", name="monday").first
        await expect(row.get_by_role("button")).to_have_count(2)
        trigger = row.get_by_role("button", name="More actions")
        for state in ("true", "false"):
            await trigger.click()
            await expect(trigger).to_have_attribute("aria-expanded", state)
        for key, item in (("Enter", "Clone"), ("ArrowUp", "Delete"), ("ArrowDown", "Clone")):
            await page.keyboard.press(key)
            await expect(page.get_by_role("menuitem", name=item)).to_be_focused()
        await expect(page.get_by_role("menu")).to_be_in_viewport(ratio=1)
        assert not await accessibility_violations(page)
        await page.keyboard.press("Escape")
        await expect(trigger).to_be_focused()
        for key in ("Enter", "ArrowDown", "Enter"):
            await page.keyboard.press(key)
        await confirm(page, {"Description": "Patched"})
        await expect(trigger).to_be_focused()
        assert not await accessibility_violations(page)
        await press(row, "Delete")
        await confirm(page)
        await expect(page.locator("h1")).to_be_focused()  # the row is gone


@pytest.mark.exhaustive
async def test_edited_list_is_merged_with_concurrent_changes(lab, browser):
    common = "admins", "--config", lab.config, "--recipient", "root@nas"
    email = "--service", "email", "--server", "127.0.0.1", "--security", "none", "--sender", "a@nas"
    with receiving(Smtp) as mail:
        await succeeds(
            "notification", "add", *common, *email, f"--port={mail.port}", "--recipient=old@nas"
        )
        async with open_page(browser, lab.url) as page:
            await go_to(page, "Settings")
            await press(page.get_by_role("row", name="admins"), "Edit")
            await fill(page.get_by_role("dialog"), {"Recipients": "old@nas\nmine@nas"})
            await succeeds("notification", "change", *common, "--recipient", "theirs@nas")
            await complete(page, {})
    settings = stored_settings(load_config(lab.config).notifications["admins"])
    assert settings["recipient"] == ("mine@nas", "theirs@nas")


@pytest.mark.exhaustive
async def test_service_can_be_typed_and_inherits_no_password(lab, browser):
    async with open_page(browser, lab.url) as page:
        await go_to(page, "Settings")
        await press(page, "Add notification")
        await page.get_by_label("Password").fill("for the mail server")
        service = await page.get_by_label("Service", exact=True).element_handle()
        await service.press("n")
        await expect(page.get_by_label("Password or access token")).to_have_value("")
        # A new element would forget the letters typed so far, and take the "t" for Telegram.
        assert await service.evaluate("select => select === document.activeElement")


@pytest.mark.exhaustive
async def test_remedy_focuses_its_setting_and_the_confirmation_fits_a_phone(lab, browser):
    await succeeds("disk", "change", "data", "--set", "space_limit=4 MiB", "--config", lab.config)
    async with open_page(browser, lab.url, viewport=PHONE) as page:
        await expect(page.get_by_text("Raise its space_limit")).to_be_visible()
        await press(page, "Raise the limit")
        await expect(page.get_by_role("textbox", name="Space limit")).to_be_focused()
        await confirm(page, {"Space limit": "2 GiB"})
        text = await page.locator(".confirmation > div").bounding_box()
        assert text["width"] > 0.75 * PHONE["width"]


@pytest.mark.exhaustive
async def test_long_result_of_an_operation_is_shown_whole(lab, browser):
    messages = {key: [f"{key} {n}" for n in range(9)] for key in ("warnings", "output", "errors")}
    operation = {"id": "1", "title": "Restore", "state": "failed", **messages}
    async with open_page(browser, lab.url) as page:
        await page.route("**/api/operations", lambda route: route.fulfill(json=[operation]))
        for key in messages:  # even the output can contain a warning
            await expect(page.get_by_text(f"{key} 8")).to_be_visible()


@pytest.mark.exhaustive
async def test_forms_suggest_only_values_that_can_be_used(lab, browser):
    await succeeds("disk", "add", lab.config, "data2", "100GiB")
    async with open_page(browser, lab.url) as page:
        for view, button, label, suggestion in (
            (["Disks"], "Create disk", "Name", "data3"),
            (["Disks", "data2"], "Expand", "New size", "200"),
            (["Disks", "data2"], "Clone", "Name", "data2-copy"),
        ):
            await go_to(page, *view)
            await press(page, button)
            field = page.get_by_role("dialog").get_by_role("textbox", name=label)
            await expect(field).to_have_attribute("placeholder", suggestion)
            await page.keyboard.press("Escape")
