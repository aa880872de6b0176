"""A write cache that a host has turned off, in a browser."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.frontends.browser import (
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.protocol.write_cache import has_write_cache, set_write_cache
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


@pytest.mark.exhaustive
async def test_disk_names_the_host_and_the_override_warns_of_a_reboot(tmp_path, browser):
    setup = Setup(
        {"data": {"path": "data.img", "size": "8 MiB", "write_cache": True}},
        server={"web": "127.0.0.1:0"},
    )
    initiator = Initiator("iqn.1991-05.com.microsoft:dc1")
    with serving(setup, tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with (
            Session.connect(Portal(*server.address), TARGET, initiator) as host,
            open_page(browser, url) as page,
        ):
            await set_write_cache(host, False)
            await go_to(page, "Disks", "data")
            await expect(page.get_by_text("Turned off by")).to_contain_text("dc1")
            await press(page, "Turn on")
            dialog = page.get_by_role("dialog")
            await press(dialog, "Continue")
            await expect(dialog).to_contain_text("until you reboot")
            await dialog.get_by_role("checkbox").check()
            await press(dialog, "Apply")
            await expect(dialog).to_contain_text("Turned its write cache on")
            assert await has_write_cache(host)
