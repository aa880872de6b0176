"""What an administrator does in the web UI of a new container or Windows installation."""

import asyncio
import re
from typing import NamedTuple

import pytest

from pyiscsi_target.client import (
    Credentials,
    Initiator,
    LoginRefused,
    Portal,
    Reservations,
    Session,
)
from pyiscsi_target.scsi.reservations import ReservationType
from tests.support.frontends.browser import (
    chromium,
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.https import PASSWORD

NODES = ["node1.example.com", "node2.example.com"]
DATA_LUN = 1
BACKED_UP, OVERWRITTEN = b"\x5a" * 4096, b"\xee" * 4096
KEY = 0xC1  # of the reservation on the quorum disk


class Cluster(NamedTuple):
    """What the nodes know about a server."""

    powershell: str
    identities: list[bytes]


async def submit(page, name, fields):
    form = page.get_by_role("form", name=name)
    for label, text in fields.items():
        await form.get_by_label(label).fill(text)
    await press(form, name)


async def set_password(page):
    await page.get_by_label("New password").fill(PASSWORD)
    await page.get_by_label("Confirm password").fill(PASSWORD)
    await press(page, "Set password")


async def follow_checklist(page):
    """Return the PowerShell commands that the web UI shows for the nodes."""
    await submit(page, "Create target", {"Name": "cluster"})
    for name in ("quorum", "data"):
        await submit(page, "Create disk", {"Name": name, "Size": "64 MiB"})
        await expect(page.get_by_label("Size")).to_be_empty()
    await submit(page, "Allow nodes", {"IQN": "\n".join(NODES)})
    await expect(page.locator(".connect")).to_be_visible()
    await press(page, "Enable CHAP")
    await expect(page.locator(".connect")).to_contain_text(re.compile("-ChapSecret (?!.?SECRET)"))
    await page.get_by_role("button", name="Copy: Set-Service").click()
    return await page.evaluate("navigator.clipboard.readText()")


async def connect(powershell, node, *, has_secret=True):
    """Log in as a Windows node does when it runs these commands."""
    given = dict(re.findall(r" -(\w+) (\S+)", powershell))
    chap = Credentials(given["ChapUsername"], given["ChapSecret"].encode()) if has_secret else None
    initiator = Initiator(f"iqn.1991-05.com.microsoft:{node}", credentials=chap)
    portal = Portal(given["TargetPortalAddress"], int(given.get("TargetPortalPortNumber", 3260)))
    session = await Session.connect(portal, given["NodeAddress"], initiator)
    for lun in (0, DATA_LUN):
        await session.ready(lun)
    return session


async def identities_seen_by(session):
    """Return the serial number page and the device identification page of both disks."""
    pages = [(lun, page) for lun in (0, DATA_LUN) for page in (0x80, 0x83)]
    return [await session.vital_product_data(*one) for one in pages]


async def write_both_disks(session, data):
    for lun in (0, DATA_LUN):
        await session.write(lun, 0, data)


async def schedule_and_run_backup(page):
    await go_to(page, "Backups")
    await press(page, "Schedule backups")
    await complete(page, {})
    await press(page, "Run now")
    await complete(page)
    await expect(page.locator("tbody .badge").last).to_have_text("Verified")


async def restore_data_disk(page):
    await press(page, "Restore")
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("data (").check()
    await dialog.get_by_label("quorum (").uncheck()
    await press(dialog, "Continue")
    await press(dialog, "Restore alone")
    await expect(dialog.get_by_role("heading", name='Restore disk "data" from')).to_be_visible()
    await confirm(page)


async def take_snapshot(page):
    await go_to(page, "Disks", "data")
    await press(page, "Create snapshot")
    await complete(page, {"Snapshot name": "monday"})


async def be_notified_of_failed_backup(page, webhook, break_destination):
    """Add a notification, and run the only backup job after its destination has become unusable."""
    await go_to(page, "Settings")
    await press(page, "Add notification")
    await page.get_by_label("Service").select_option("webhook")
    await complete(page, {"Name": "admins", "URL": f"http://127.0.0.1:{webhook.port}/hook"})
    await press(page, "Send test")
    await complete(page)
    assert "This is a test" in webhook.messages[0]
    await asyncio.to_thread(break_destination)
    await go_to(page, "Backups")
    await press(page, "Run now")
    await complete(page)
    async with asyncio.timeout(100):
        while not re.search("Backup job .* failed", str(webhook.messages)):  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def set_up_back_up_and_restore(setup_link, *, validates=True, then=None):
    """Set up a cluster's disks in Chromium, back them up, and restore one of them.

    `then` continues on the same page. Returns the `Cluster`.
    """
    options = {"ignore_https_errors": True, "permissions": ["clipboard-read"]}
    async with chromium() as browser, open_page(browser, setup_link, **options) as page:
        await set_password(page)
        powershell = await follow_checklist(page)

        with pytest.raises(LoginRefused):
            await connect(powershell, NODES[0], has_secret=False)
        first, second = [await connect(powershell, node) for node in NODES]
        if validates:
            await press(page, "Validate")
            await expect(page.locator(".verdict.good")).to_be_visible()
        await press(page, "Finish setup")
        await expect(page.locator(".tiles")).to_contain_text("2 of 2")
        await write_both_disks(first, BACKED_UP)
        await Reservations(first, 0).register(KEY, aptpl=True)
        await Reservations(first, 0).reserve(KEY, ReservationType.WRITE_EXCLUSIVE)
        cluster = Cluster(powershell, await identities_seen_by(first))
        await take_snapshot(page)
        await schedule_and_run_backup(page)
        await write_both_disks(first, OVERWRITTEN)
        for session in (first, second):
            await session.logout()

        tab = await page.context.new_page()  # needs no second sign-in
        await tab.goto(setup_link.partition("#")[0])
        await go_to(tab, "Backups")
        await restore_data_disk(tab)
        second = await connect(powershell, NODES[1])
        assert await second.read(DATA_LUN, 0, 8) == BACKED_UP
        assert await second.read(0, 0, 8) == OVERWRITTEN
        await second.logout()
        if then is not None:
            await then(page)
    return cluster
