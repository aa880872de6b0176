"""Snapshot descriptions and jobs in Chromium, on a real server."""

import pytest
from playwright.async_api import expect

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import confirm, go_to, open_page, press
from tests.support.storage.backups import Lab
from tests.support.storage.images import MIB

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def act(page, label, fields=None):
    await press(page, label)
    await confirm(page, fields)
    await press(page, "Close")


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_snapshots_are_described_scheduled_and_deleted(tmp_path, browser):
    disks = {"data": {"path": "data.vhdx", "size": 8 * MIB}}
    lab = Lab(tmp_path, disks, server={"web": "127.0.0.1:0"})
    with lab.serving() as server:
        url = url_with_token(f"http://{server.web()}/", lab.state_dir, ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await act(page, "Snapshot all disks", {"Description": "Before <b>the patch"})
            await expect(page.get_by_text("Before <b>the patch", exact=True)).to_be_visible()
            await act(page, "Schedule snapshots", {"Time": "22:30"})
            await act(page, "Edit", {"Snapshots to keep": "2"})
            job = load_config(lab.config).snapshot_jobs["snapshots"]
            assert (job.disks, job.time, job.every_hours, job.keep) == (("data",), "22:30", 24, 2)
            await act(page, "Delete")
            await expect(page.get_by_text("No snapshots.")).to_be_visible()
