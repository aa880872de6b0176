"""A DVD drive in a browser."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from tests.support.frontends.browser import (
    complete,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.servers.server import Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.exhaustive
async def test_drive_is_attached_and_its_disc_is_ejected_and_changed(tmp_path, browser):
    for name in ("first.iso", "second.iso"):
        (tmp_path / name).write_bytes(bytes(1 << 20))
    with serving(Setup({}, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")
            await go_to(page, "Disks")
            await press(page, "Attach image")
            await dialog.get_by_label("Serve as").select_option("true")
            # The paths match no suggestion, whose popup could cover the button.
            await complete(page, {"Image file": "./first.iso"})
            await go_to(page, "Disks", "dvd")
            for disc, shown in (("", "No disc"), ("./second.iso", str(tmp_path / "second.iso"))):
                await press(page, "Change disc")
                await complete(page, {"ISO file": disc})
                await expect(
                    page.get_by_role("main").get_by_text(shown, exact=True)
                ).to_be_visible()
