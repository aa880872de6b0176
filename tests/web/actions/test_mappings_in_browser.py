"""Disks without a target, and editing a target, in a browser."""

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.config.load import load_config
from tests.support.frontends.browser import (
    complete,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.servers.server import TARGET, Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

NEW = "iqn.2026-11.lab.example:sql"


@pytest.mark.exhaustive
async def test_disk_is_created_without_a_target_and_then_mapped_and_unmapped(tmp_path, browser):
    file = tmp_path / "config.toml"
    with serving(Setup({}, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            dialog = page.get_by_role("dialog")

            async def apply(fields=None):
                await complete(page, fields)

            await go_to(page, "Disks")
            await press(page, "Create disk")
            await dialog.get_by_label("Target").select_option("")
            await apply({"Name": "data", "Size": "8 MiB"})
            assert load_config(file).targets[TARGET].luns == {}
            await go_to(page, "Disks", "data")
            await press(page, "Edit description")
            await apply({"Description": "<b>SQL</b> data"})
            await expect(page.get_by_text("<b>SQL</b> data", exact=True)).to_be_visible()
            await press(page, "Map to target")
            await apply({"LUN": "3"})
            assert load_config(file).targets[TARGET].luns == {3: "data"}

            await go_to(page, "Targets", "disks")
            await press(page, "Unmap")
            await apply()
            await press(page, "Map disk")
            await apply({})
            await press(page, "Edit")
            await apply({"Name": "SQL Cluster 1", "IQN": NEW})
            await go_to(page, "Targets", "SQL Cluster 1")
    assert load_config(file).targets[NEW].luns == {3: "data"}  # its previous LUN


@pytest.mark.exhaustive
async def test_disk_is_created_at_the_lun_that_the_form_specifies(tmp_path, browser):
    with serving(Setup({}, server={"web": "127.0.0.1:0"}), tmp_path) as server:
        url = url_with_token(f"http://{server.web()}/", tmp_path / "state", ADMIN_TOKEN_FILE)
        async with open_page(browser, url) as page:
            await go_to(page, "Disks")
            await press(page, "Create disk")
            await complete(page, {"Name": "data", "Size": "8 MiB", "LUN": "4"})
    assert load_config(tmp_path / "config.toml").targets[TARGET].luns == {4: "data"}
