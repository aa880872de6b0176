"""From an empty directory to a running two-node cluster, using only the web UI."""

import asyncio
import contextlib
import os
import pty
import re
import subprocess
import sys
from functools import partial

import pytest

from pyiscsi_target.client import (
    LoginRefused,
    Reservations,
    ReservationType,
)
from tests.support.frontends.browser import (
    accessibility_violations,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.first_run import NODES, connect, submit

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

SERVE = ["serve", "--portal", "127.0.0.1:0", "--web", "127.0.0.1:0"]


@contextlib.contextmanager
def serving_in_a_terminal(directory):
    """Yield the setup link that an empty server prints."""
    controller, terminal = pty.openpty()
    command = [sys.executable, "-m", "pyiscsi_target", *SERVE]
    with (
        open(controller, encoding="utf-8") as screen,
        subprocess.Popen(command, cwd=directory, stdout=terminal, stderr=subprocess.DEVNULL) as it,
    ):
        os.close(terminal)
        try:
            urls = (re.search(r"http://\S+#setup=[\w-]+", line) for line in screen)
            yield next(filter(None, urls))[0]
        finally:
            it.kill()


async def continue_after(event, route):
    await event.wait()
    await route.continue_()


@pytest.mark.exhaustive
async def test_an_empty_server_becomes_a_cluster(tmp_path, browser):
    with serving_in_a_terminal(tmp_path) as url:
        async with open_page(browser, url, permissions=["clipboard-read"]) as page:
            for label in ("New password", "Confirm password"):
                await page.get_by_label(label).fill("correct horse battery")
            await press(page, "Set password")
            await submit(page, "Create target", {"Name": "sql"})
            await submit(page, "Create disk", {"Name": "../up", "Size": "64 MiB"})
            await expect(page.locator(".setup [role=alert]")).to_contain_text("../up")
            await submit(page, "Create disk", {"Name": "quorum", "Size": "64 MiB"})
            await expect(page.get_by_label("Size")).to_be_empty()
            # The next step may be submitted while this one is still being applied.
            await submit(page, "Create disk", {"Name": "data", "Size": "1 GiB"})
            await submit(page, "Allow nodes", {"IQN": "\n".join(NODES)})
            await expect(page.locator(".connect")).to_be_visible()
            # While the new commands are loading, the cached ones without CHAP must not be shown.
            respond = asyncio.Event()
            await page.route("**/api/connect?*", partial(continue_after, respond))
            await press(page, "Enable CHAP")
            await expect(page.locator(".secret")).to_be_visible()
            await expect(page.locator(".connect")).to_have_count(0)
            respond.set()
            await page.get_by_role("button", name="Copy: Set-Service").click()
            powershell = await page.evaluate("navigator.clipboard.readText()")
            await press(page, "Validate")
            await expect(page.locator(".verdict.good")).to_be_visible()
            await expect(page.get_by_role("dialog")).to_have_count(0)
            assert await accessibility_violations(page) == []

            with pytest.raises(LoginRefused):
                await connect(powershell, NODES[0], has_secret=False)
            sessions = [await connect(powershell, node) for node in NODES]
            for key, session in enumerate(sessions, 1):
                await Reservations(session, 1).register(key)
            kind = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
            await Reservations(sessions[0], 1).reserve(1, kind)

            await press(page, "Finish setup")
            await expect(page.locator(".tiles")).to_contain_text("2 of 2")
            await expect(page.locator(".state")).to_have_text("Healthy")
            await go_to(page, "Targets", "sql")
            await expect(page.locator(".facts")).to_contain_text("CHAP User")
            allowed = page.get_by_role("region", name="Allowed initiators")
            await expect(allowed.locator(".badge")).to_have_text(["Connected", "Connected"])
            await go_to(page, "Disks", "data")
            await expect(page.locator(".owner b")).to_have_text("node1")
            await expect(page.locator(".facts")).to_contain_text("VHDX, dynamic")
            serial = await sessions[0].vital_product_data(1, 0x80)
            await expect(page.locator(".facts")).to_contain_text(serial[4:].decode())

            await press(page, "Expand")
            await confirm(page, {"New size": "2 GiB"})
            await expect(page.locator(".rescan")).to_contain_text("node1 and node2 (Windows)")
            await expect(page.locator(".rescan code")).to_have_text("Update-HostStorageCache")
            for session in sessions:
                await session.close()
