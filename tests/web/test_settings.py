"""The Settings view and the events of the web process in Chromium, on a real server."""

import pytest
from playwright.async_api import expect

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_secrets.files import secrets_directory
from pyiscsi_target.admin.hosting.web_secrets.password import PasswordStore
from tests.support.frontends import first_run
from tests.support.frontends.browser import (
    accessibility_violations,
    confirm,
    go_to,
    open_page,
    press,
)
from tests.support.servers.recipients import receiving
from tests.support.storage.backups import Lab
from tests.support.storage.images import MIB

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.exhaustive  # the container's test receives the same notification
async def test_failed_backup_reaches_a_notification_and_events_show_who_added_it(tmp_path, browser):
    backups = tmp_path / "backups"
    settings = {"web": "127.0.0.1:0", "backup_folder": str(backups)}
    lab = Lab(tmp_path, {"data": {"path": "data.img", "size": 8 * MIB}}, server=settings)

    def replace_with_file():
        backups.rename(tmp_path / "moved")
        backups.touch()

    with receiving() as webhook, lab.serving() as server:
        url = f"http://{server.web()}/"
        ask(lab.state_dir, "hello")  # by now, the server has revoked older setup links
        link = PasswordStore(secrets_directory(lab.state_dir)).new_setup_link(url)
        async with open_page(browser, link) as page:
            await first_run.set_password(page)
            await first_run.schedule_and_run_backup(page)
            await first_run.be_notified_of_failed_backup(page, webhook, replace_with_file)
            await go_to(page, "Events")
            rows = page.locator("tbody tr")
            await expect(rows.filter(has_text='Notification "admins" was added')).to_contain_text(
                "Signed in at 127.0.0.1"
            )
            await expect(rows.filter(has_text="signed in from 127.0.0.1")).to_have_count(1)
            await expect(rows.filter(has_text="password was set")).to_have_count(1)
            await go_to(page, "Settings")
            assert not await accessibility_violations(page)
            await press(page, "Remove")
            await confirm(page)
            await expect(page.locator("main")).to_contain_text("No notifications")
        assert len(server.process.matches("event=signed_in")) == 1
        assert "/hook" not in server.process.output
