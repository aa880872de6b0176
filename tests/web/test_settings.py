"""The Settings view and the events of the web process in Chromium, on a real server."""

import asyncio
import contextlib

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.admin.hosting.web_secrets.files import secrets_directory
from pyiscsi_target.admin.hosting.web_secrets.password import PasswordStore
from pyiscsi_target.admin.monitoring.history.files import read_records
from pyiscsi_target.admin.monitoring.recorder import EVENTS_FILE
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.support.frontends import first_run
from tests.support.frontends.browser import (
    accessibility_violations,
    close_result,
    confirm,
    expect,
    go_to,
    open_page,
    press,
    show_details,
)
from tests.support.servers.recipients import Smtp, receiving, self_signed
from tests.support.servers.server import TARGET, serve_command
from tests.support.storage.backups import Lab
from tests.support.storage.images import MIB
from tests.support.system.process import child

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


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


async def fail_over(address):
    kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
    async with contextlib.AsyncExitStack() as connected:
        for key in (1, 2):
            initiator = Initiator(f"iqn.2026-11.lab.example:node{key}")
            connecting = Session.connect(Portal(*address), TARGET, initiator)
            node = await connected.enter_async_context(connecting)
            await node.ready(0)
            await Reservations(node, 0).register(key)
            if key == 1:
                await Reservations(node, 0).reserve(1, kind)
            else:
                await Reservations(node, 0).preempt(2, 1, kind)
            await node.write(0, 0, bytes(512))


async def until(condition):
    async with asyncio.timeout(100):
        while not condition():  # noqa: ASYNC110 - other processes and threads change it
            await asyncio.sleep(0.1)


async def set_up_email(page, mail):
    """Fill in the form, test it, save it, and try to send the stored password elsewhere."""
    dialog = page.get_by_role("dialog")
    await go_to(page, "Settings")
    await press(page, "Add notification")
    await dialog.get_by_label("Name", exact=True).fill("admins")
    await dialog.get_by_label("Service").select_option("telegram")
    await dialog.get_by_label("Bot token").fill("for another service")
    await dialog.get_by_label("Service").select_option("email")
    await expect(dialog.get_by_label("Password")).to_have_value("")
    fields = {
        "Mail server": "127.0.0.1",
        "Port": str(mail.port),
        "User name": "alerts@lab.example",
        "Password": "P@ssw0rd",
        "Sender": "iscsi@lab.example",
        "Recipients": "admin@lab.example",
    }
    for label, text in fields.items():
        await dialog.get_by_label(label).fill(text)
    await press(dialog, "Send test")
    await expect(dialog.get_by_role("alert")).to_contain_text("not trusted", timeout=60000)
    await dialog.get_by_text("Advanced").click()
    await dialog.get_by_label("Certificate").uncheck()
    await press(dialog, "Send test")
    await expect(dialog).to_contain_text("Sent a test message", timeout=60000)
    assert not await accessibility_violations(page)
    assert mail.logins == [("alerts@lab.example", "P@ssw0rd")]
    await press(dialog, "Continue")
    await expect(dialog.locator(".changes")).to_contain_text("admin@lab.example")
    await expect(dialog).not_to_contain_text("ssw0rd")
    await confirm(page)
    await show_details(page)
    await expect(dialog).not_to_contain_text("ssw0rd")
    await close_result(page)
    await press(page.get_by_role("region", name="Notifications"), "Edit")
    await expect(dialog.get_by_label("User name")).to_have_value("alerts@lab.example")
    await dialog.get_by_label("Mail server").fill("localhost")
    await press(dialog, "Continue")
    await expect(dialog.get_by_role("alert")).to_contain_text("must be entered again")
    await press(dialog, "Cancel")


@pytest.mark.exhaustive
async def test_crash_is_reported_by_email_and_overview_keeps_the_failover(tmp_path, browser):
    lab = Lab(tmp_path, {"data": {"path": "data.img", "size": MIB}}, server={"web": "127.0.0.1:0"})

    def admin_url(process):
        url = process.wait_for_line(r"event=web url=(\S+)")[1]
        return url_with_token(url, lab.state_dir, ADMIN_TOKEN_FILE)

    def is_saved():
        records = read_records(lab.state_dir / EVENTS_FILE)
        return any(kind == "failover" for kind, _ in records)

    with receiving(Smtp) as mail:
        mail.tls = self_signed(tmp_path)
        with lab.serving() as server:
            async with open_page(browser, admin_url(server.process)) as page:
                await set_up_email(page, mail)
            await fail_over(server.address)
            await until(is_saved)
            server.process.kill()
        with child(serve_command(lab.config)) as process:
            async with open_page(browser, admin_url(process)) as page:
                await expect(page.locator(".failover summary")).to_contain_text("node1 → node2")
                await expect(page.locator(".events")).to_contain_text("stopped unexpectedly")
                await go_to(page, "Settings")
                await until(lambda: "stopped unexpectedly" in str(mail.messages))
                await expect(page.locator("main")).to_contain_text("Delivered")
            assert process.stop() == 0
    assert sum("stopped unexpectedly" in one for one in mail.messages) == 1
