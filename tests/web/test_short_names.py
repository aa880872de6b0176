"""The web UI shows the short names and the descriptions of changes that the server sends."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.client import Initiator, Portal, Session
from tests.support.frontends.browser import (
    close_result,
    expect,
    go_to,
    open_page,
)
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

EUI, NODE = "eui.02004567a425678d", "iqn.2026-11.lab.example:node1.lab.example"


@pytest.mark.exhaustive
async def test_names_and_changes_come_from_the_server(tmp_path, browser):
    disks = {name: {"path": f"{name}.img", "size": "8 MiB"} for name in ("data", "logs")}
    target = {"initiators": [EUI, NODE], "alias": "SQL cluster"}
    setup = Setup(disks, target=target, server={"web": "127.0.0.1:0"})
    with serving(setup, tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        connected = Session.connect(Portal(*server.address), TARGET, Initiator(EUI))
        second = Session.connect(Portal(*server.address), TARGET, Initiator(EUI))
        async with connected as session, second, open_page(browser, url) as page:
            await session.ready(1)
            await go_to(page, "Targets", "SQL cluster")
            await go_to(page, "Initiators")
            for name in (EUI, "node1"):
                await expect(page.get_by_role("link", name=name, exact=True).first).to_be_visible()

            await page.evaluate("location.hash = '#/disks/logs'")
            await page.get_by_role("button", name="Detach").click()
            dialog = page.get_by_role("dialog")
            await expect(dialog.locator(".changes")).to_contain_text('"logs" will be unmapped')
            await expect(dialog.get_by_text("gets a new LUN map")).to_have_count(1)
            await expect(dialog.locator(".complaint")).to_contain_text(EUI)
            await expect(dialog.locator(".complaint")).not_to_contain_text("--force")
            await dialog.get_by_label("Continue anyway").check()
            await dialog.get_by_role("button", name="Detach").click()
            await close_result(page)

            await go_to(page, "Events")
            await expect(page.locator("main")).to_contain_text('"logs" was unmapped from LUN 1')
            await expect(page.locator("main")).to_contain_text('Disk "logs" was detached')
