"""The buttons for a missing secret, a disconnected drive and a deleted image, in a browser."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from tests.support.frontends.browser import (
    complete,
    expect,
    open_page,
    press,
)
from tests.support.servers.server import Setup, serving
from tests.support.system.power_cut import plug_in, unplug
from tests.support.system.small_file_system import small_file_system

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

MISSING = {"user": "node", "secret_file": "missing"}


@pytest.mark.exhaustive
async def test_buttons_replace_a_secret_and_reopen_a_disk(tmp_path, browser):
    with small_file_system(tmp_path) as mounted:
        setup = Setup(
            {"usb": {"path": mounted / "usb.img", "size": "8 MiB"}},
            target={"chap": MISSING, "initiators": [{"address": "192.0.2.0/24", "chap": MISSING}]},
            server={"web": "127.0.0.1:0"},
        )
        with serving(setup, tmp_path) as server:
            unplug(mounted)
            plug_in(mounted)
            server.process.wait_for_line("event=disk_file_lost")
            url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
            async with open_page(browser, url) as page:
                dialog = page.get_by_role("dialog")
                await press(page, "Reopen the disk")
                await expect(dialog).to_contain_text("not flushed")
                await complete(page)
                buttons = page.get_by_role("button", name="Set a new secret")
                for count in (2, 1):
                    await expect(buttons).to_have_count(count)
                    await buttons.first.click()
                    await complete(page, {"New CHAP secret": "a-new-secret"})
                await expect(buttons).to_have_count(0)
                await expect(page.get_by_role("button", name="Reopen the disk")).to_have_count(0)


@pytest.mark.exhaustive
async def test_button_rescues_a_deleted_image(tmp_path, browser):
    image = tmp_path / "data.vhdx"
    setup = Setup({"data": {"path": image, "size": "8 MiB"}}, server={"web": "127.0.0.1:0"})
    with serving(setup, tmp_path) as server:
        server.process.wait_for_line("event=ready")
        image.unlink()
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await press(page, "Rescue the disk")
            await expect(page.get_by_role("dialog")).to_contain_text("will be copied")
            await complete(page)
            await expect(page.get_by_role("button", name="Rescue the disk")).to_have_count(0)
    assert image.exists()
