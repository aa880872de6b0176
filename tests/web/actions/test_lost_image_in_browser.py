"""The alert for a lost image in Chromium, on a real server."""

import asyncio

import pytest

from tests.support.frontends.browser import complete, expect, press
from tests.support.storage.backups import Lab
from tests.web.actions.test_recovery_in_browser import new_server

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.exhaustive
async def test_lost_image_is_restored_from_its_alert(tmp_path, browser):
    lab = Lab(tmp_path, server={"web": "127.0.0.1:0", "backup_folder": str(tmp_path / "backups")})
    await asyncio.to_thread(lab.back_up)
    (lab.directory / "a.img").unlink()
    async with new_server(lab, browser) as page:
        await press(page, "Restore")
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_role("alert")).to_contain_text('Restoring disk "b" too discards')
        await press(dialog, "Restore together")
        await complete(page)
        await expect(page.get_by_role("button", name="Restore", exact=True)).to_be_hidden()
    assert (lab.directory / "a.img").read_bytes() == lab.disks["a"]
