"""Detached images, directories and pending edits in the web UI."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from tests.support.frontends.browser import (
    accessibility_violations,
    complete,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.servers.server import Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NODES = ["iqn.2026-11.lab.example:node1", "iqn.2026-11.lab.example:node2"]


@pytest.mark.exhaustive
async def test_images_are_managed_and_edits_applied_in_the_browser(tmp_path, browser):
    (tmp_path / "foreign.img").write_bytes(bytes(1 << 20))
    disks = {"data": {"path": "data.vhdx", "size": "8 MiB"}, "foreign": {"path": "foreign.img"}}
    settings = {"web": "127.0.0.1:0", "disk_folders": ["ssd", "hdd"]}
    with serving(Setup(disks, target={"initiators": NODES}, server=settings), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url, viewport={"width": 390, "height": 800}) as page:
            for name in disks:
                await go_to(page, "Disks", name)
                await press(page, "Detach")
                await complete(page)
            detached = page.get_by_role("region", name="Detached images")
            await expect(detached.get_by_role("button")).to_contain_text(["Attach", "Attach"])
            await expect(
                detached.get_by_role("menuitem", name="Delete", disabled=True, include_hidden=True)
            ).to_have_count(1)
            await press(detached.get_by_role("row").filter(has_text="foreign"), "Attach")
            await complete(page, {})
            await press(detached.get_by_role("row").filter(has_text="data.vhdx"), "Delete")
            await complete(page, {"Type the name": "data"})
            await expect(detached).to_have_count(0)
            assert not (tmp_path / "data.vhdx").exists()

            await press(page, "Create disk")
            await page.get_by_role("dialog").get_by_label("Directory").select_option(index=1)
            await complete(page, {"Name": "logs", "Size": "8 MiB"})
            assert (tmp_path / "hdd/logs.vhdx").exists()

            config = tmp_path / "config.toml"
            config.write_text(config.read_text().replace("node2", "node3"))
            pending = page.get_by_role("region", name="Pending edits")
            await expect(pending).to_contain_text("node2")
            await go_to(page, "Targets", "disks")
            allowed = page.get_by_role("region", name="Allowed initiators")
            await expect(allowed).to_contain_text(NODES[1])
            assert await accessibility_violations(page) == []
            await press(pending, "Apply edits")
            await complete(page)
            await expect(allowed).to_contain_text("node3")
            await expect(pending).to_have_count(0)
